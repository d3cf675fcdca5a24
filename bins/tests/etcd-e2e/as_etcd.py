#!/usr/bin/env python3
"""Starts raftkv where etcd's tests start `etcd`, in the same process, so that their signals reach it.

The tests wait for the line that etcd logs when it tells systemd that it is ready. A child prints that line when raftkv does so.
They also clear the environment, so `run` puts the settings beside the link to this file.
"""

import os
import select
import socket
import sys

settings = os.path.dirname(sys.argv[0])
raftkv = os.path.join(settings, "raftkv")
if sys.argv[1:] == ["--version"]:
    os.execv(raftkv, [raftkv, "serve", "--version"])

# An abstract address. Each test has its own network namespace, and its own process ids.
address = f"raftkv-ready-{os.getpid()}"
systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
systemd.bind(f"\0{address}")
# raftkv inherits the writing end, so the pipe closes when it ends.
server_ended, server_runs = os.pipe()
os.set_inheritable(server_runs, True)
if os.fork() == 0:
    os.close(server_runs)
    readable, _, _ = select.select([systemd, server_ended], [], [])
    if systemd in readable:
        os.write(2, b"ready to serve client requests\n")
    os._exit(0)

with open(os.path.join(settings, "threads")) as file:
    threads = file.read().strip()
os.environ["NOTIFY_SOCKET"] = f"@{address}"
os.execv(raftkv, [raftkv, "serve", f"--client-threads={threads}", *sys.argv[1:]])
