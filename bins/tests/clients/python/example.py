import asyncio
import os

import aetcd


async def main():
    # aetcd connects to one node. Any node takes any request.
    host, port = os.environ["RAFTKV_ENDPOINTS"].split(",")[0].rsplit(":", 1)
    async with aetcd.Client(host, int(port)) as client:
        put = await client.put(b"greeting", b"hello")
        pair = await client.get(b"greeting")
        print("greeting =", pair.value.decode())

        # A watch that starts at a known revision misses nothing.
        watch = await client.watch(b"greeting", start_revision=put.header.revision)
        async for event in watch:
            print("watched:", event.kv.value.decode())
            break
        await watch.cancel()

        # The lock is released when its lease ends, also if this process dies.
        async with client.lock(b"report", ttl=10):
            print("lock taken")


asyncio.run(main())
