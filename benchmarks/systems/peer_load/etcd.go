// The etcd client. Gets are linearizable. It needs the Debian packages golang-go and golang-etcd-server-dev.
package main

import (
	"context"
	"errors"
	"math/rand"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

// More connections do not help on a small machine. With fewer, a single gRPC stream becomes the bottleneck.
const maxConnections = 8

// etcd rejects transactions of more than 128 operations.
const fillBatch = 100

const fillLimit = 2 * time.Minute

// leaderFirst puts the leader's endpoint first, so that a single client avoids an extra hop to the leader.
func leaderFirst(ctx context.Context, client *clientv3.Client, endpoints []string) []string {
	for at, endpoint := range endpoints {
		status, err := client.Status(ctx, endpoint)
		if err != nil {
			fail("status of "+endpoint, err)
		}
		if status.Leader == status.Header.MemberId {
			return append(append([]string{}, endpoints[at:]...), endpoints[:at]...)
		}
	}
	return endpoints
}

func dial(endpoints []string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 5 * time.Second})
	if err != nil {
		fail("connecting", err)
	}
	return client
}

func pool(ctx context.Context, endpoints []string, clients int) []*clientv3.Client {
	first := dial(endpoints)
	endpoints = leaderFirst(ctx, first, endpoints)
	_ = first.Close()
	if clients > maxConnections {
		clients = maxConnections
	}
	var all []*clientv3.Client
	for i := 0; i < clients; i++ {
		all = append(all, dial(endpoints[i%len(endpoints):i%len(endpoints)+1]))
	}
	return all
}

// transactions returns workers that each check the revisions of two adjacent keys and overwrite both. Each worker
// chooses among its own pairs of keys, so transactions never conflict.
func transactions(ctx context.Context, connections []*clientv3.Client, clients int, value string) []ask {
	stored, err := connections[0].Get(ctx, keyName(0), clientv3.WithFromKey(), clientv3.WithKeysOnly())
	if err != nil {
		fail("reading the revisions", err)
	}
	asks := make([]ask, clients)
	for i := range asks {
		worker, client, luck := i, connections[i%len(connections)], rand.New(rand.NewSource(time.Now().UnixNano()))
		asks[i] = func(string) error {
			at := 2 * (worker + clients*luck.Intn(len(stored.Kvs)/2/clients))
			first, second := stored.Kvs[at], stored.Kvs[at+1]
			reply, err := client.Txn(ctx).If(
				clientv3.Compare(clientv3.ModRevision(string(first.Key)), "=", first.ModRevision),
				clientv3.Compare(clientv3.ModRevision(string(second.Key)), "=", second.ModRevision),
			).Then(clientv3.OpPut(string(first.Key), value), clientv3.OpPut(string(second.Key), value)).Commit()
			if err != nil {
				return err
			}
			if !reply.Succeeded {
				return errors.New("a key is not at the expected revision")
			}
			first.ModRevision, second.ModRevision = reply.Header.Revision, reply.Header.Revision
			return nil
		}
	}
	return asks
}

// batches returns a worker that sends distinct random keys in one transaction without conditions.
func batches(ctx context.Context, client *clientv3.Client, op, value string) ask {
	luck := rand.New(rand.NewSource(time.Now().UnixNano()))
	return func(string) error {
		chosen, ops := make(map[int]bool, *batchKeys), make([]clientv3.Op, 0, *batchKeys)
		for len(chosen) < *batchKeys {
			chosen[luck.Intn(*keys)] = true
		}
		for key := range chosen {
			if op == "put_many" {
				ops = append(ops, clientv3.OpPut(keyName(key), value))
			} else {
				ops = append(ops, clientv3.OpGet(keyName(key)))
			}
		}
		_, err := client.Txn(ctx).Then(ops...).Commit()
		return err
	}
}

func connect(addresses []string, op string, clients int, value string) []ask {
	ctx := context.Background()
	connections := pool(ctx, addresses, clients)
	if op == "txn" {
		return transactions(ctx, connections, clients, value)
	}
	asks := make([]ask, clients)
	for i := range asks {
		client := connections[i%len(connections)]
		asks[i] = func(key string) error {
			_, err := client.Get(ctx, key)
			return err
		}
		if isBatch(op) {
			asks[i] = batches(ctx, client, op, value)
		} else if op == "put" {
			asks[i] = func(key string) error {
				_, err := client.Put(ctx, key, value)
				return err
			}
		}
	}
	return asks
}

func fill(addresses []string, keys int, value string) {
	ctx, cancel := context.WithTimeout(context.Background(), fillLimit)
	defer cancel()
	connections := pool(ctx, addresses, maxConnections)
	var group sync.WaitGroup
	for w := range connections {
		group.Add(1)
		go func(w int) {
			defer group.Done()
			for start := w * fillBatch; start < keys; start += len(connections) * fillBatch {
				var puts []clientv3.Op
				for key := start; key < start+fillBatch && key < keys; key++ {
					puts = append(puts, clientv3.OpPut(keyName(key), value))
				}
				if _, err := connections[w].Txn(ctx).Then(puts...).Commit(); err != nil {
					fail("filling", err)
				}
			}
		}(w)
	}
	group.Wait()
}
