package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	endpoints := strings.Split(os.Getenv("RAFTKV_ENDPOINTS"), ",")
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	check(err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	put, err := client.Put(ctx, "greeting", "hello")
	check(err)
	got, err := client.Get(ctx, "greeting")
	check(err)
	fmt.Printf("greeting = %s\n", got.Kvs[0].Value)

	// A watch that starts at a known revision misses nothing.
	changes := <-client.Watch(ctx, "greeting", clientv3.WithRev(put.Header.Revision))
	check(changes.Err())
	fmt.Printf("watched: %s\n", changes.Events[0].Kv.Value)

	// The lock is released when the session's lease ends, also if this process dies.
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	check(err)
	defer session.Close()
	check(concurrency.NewMutex(session, "locks/report").Lock(ctx))
	fmt.Println("lock taken")
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
