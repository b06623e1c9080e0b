// An open-loop load of puts and gets, from an etcd client that knows all members. It prints one line for each call:
// its start and its latency in seconds, and whether it has failed.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

func main() {
	addresses := flag.String("addresses", "", "host:port,...")
	seconds := flag.Float64("seconds", 0, "the duration of the load")
	rate := flag.Float64("rate", 0, "calls per second")
	keys := flag.Int("keys", 0, "keys in use")
	valueBytes := flag.Int("value", 0, "bytes of a value")
	flag.Parse()
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(*addresses, ",")})
	if err != nil {
		log.Fatal(err)
	}
	value := make([]byte, *valueBytes)
	rand.Read(value)
	var group sync.WaitGroup
	start := time.Now()
	for due := 0.0; due < *seconds; due += rand.ExpFloat64() / *rate {
		time.Sleep(time.Until(start.Add(time.Duration(due * float64(time.Second)))))
		group.Add(1)
		go func(due float64) {
			defer group.Done()
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			defer cancel()
			var err error
			if key := fmt.Sprint(rand.Intn(*keys)); rand.Intn(2) == 0 {
				_, err = client.Put(ctx, key, string(value))
			} else {
				_, err = client.Get(ctx, key)
			}
			fmt.Println(due, time.Since(start).Seconds()-due, err != nil)
		}(due)
	}
	group.Wait()
}
