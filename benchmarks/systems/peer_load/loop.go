// A closed-loop load generator. Each worker has one request in flight and sends the next one after the reply.
//
//	LOAD -addresses HOST:PORT,... -op OP -clients N -seconds S -warmup S -keys N -value BYTES
//
// mixed is an open loop instead: it sends -rate requests per second at random times, and -put-share of them are puts.
// It needs a client that allows concurrent requests on one connection.
//
// txn checks the revisions of two keys and overwrites both. put_many and get_many send -batch keys in one transaction,
// and their throughput counts keys. Only the etcd client supports these three.
//
// fill writes every key once. The program prints one JSON line to standard output. Build this file together with the
// client for the system under test: go build loop.go etcd.go
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"sort"
	"strings"
	"sync"
	"time"
)

const grace = 10 * time.Second

var (
	keys      = flag.Int("keys", 100000, "keys in use")
	batchKeys = flag.Int("batch", 128, "keys per request of put_many and get_many")
)

func isBatch(op string) bool { return strings.HasSuffix(op, "_many") }

// ask performs one operation on a key and waits for the reply.
type ask func(key string) error

type worker struct {
	latenciesUs []float64
	errors      int
	lastError   string
}

type result struct {
	OpsPerSecond float64 `json:"ops_per_second"`
	P50Us        float64 `json:"p50_us"`
	P99Us        float64 `json:"p99_us"`
	Errors       int     `json:"errors"`
	LastError    string  `json:"last_error"`
}

func fail(what string, err error) {
	fmt.Fprintf(os.Stderr, "%s: %v\n", what, err)
	os.Exit(1)
}

func keyName(index int) string { return fmt.Sprintf("key-%012d", index) }

func (own *worker) run(do ask, luck *rand.Rand, keys int, from, until time.Time) {
	for {
		begun := time.Now()
		if !begun.Before(until) {
			return
		}
		err := do(keyName(luck.Intn(keys)))
		ended := time.Now()
		if ended.Before(from) || !ended.Before(until) {
			continue
		}
		if err != nil {
			own.errors++
			own.lastError = err.Error()
			continue
		}
		own.latenciesUs = append(own.latenciesUs, float64(ended.Sub(begun).Nanoseconds())/1e3)
	}
}

func summarize(workers []worker, seconds float64) result {
	var all []float64
	var sum result
	for i := range workers {
		all = append(all, workers[i].latenciesUs...)
		sum.Errors += workers[i].errors
		if workers[i].lastError != "" {
			sum.LastError = workers[i].lastError
		}
	}
	if len(all) == 0 {
		return sum
	}
	sort.Float64s(all)
	sum.OpsPerSecond = float64(len(all)) / seconds
	sum.P50Us = all[len(all)/2]
	sum.P99Us = all[len(all)*99/100]
	return sum
}

// openLoop sends requests at random times without waiting for replies. It uses the connections in round-robin order.
func openLoop(asks map[string][]ask, keys int, rate, putShare, seconds float64) map[string]result {
	totals := map[string][]worker{"get": {{}}, "put": {{}}}
	luck := rand.New(rand.NewSource(time.Now().UnixNano()))
	var lock sync.Mutex
	var group sync.WaitGroup
	start := time.Now()
	for sent, due := 0, 0.0; due < seconds; sent, due = sent+1, due+luck.ExpFloat64()/rate {
		time.Sleep(time.Until(start.Add(time.Duration(due * float64(time.Second)))))
		op := "get"
		if luck.Float64() < putShare {
			op = "put"
		}
		group.Add(1)
		go func(do ask, key string, total *worker) {
			defer group.Done()
			begun := time.Now()
			err := do(key)
			latencyUs := float64(time.Since(begun).Nanoseconds()) / 1e3
			lock.Lock()
			defer lock.Unlock()
			if err != nil {
				total.errors++
				total.lastError = err.Error()
			} else {
				total.latenciesUs = append(total.latenciesUs, latencyUs)
			}
		}(asks[op][sent%len(asks[op])], keyName(luck.Intn(keys)), &totals[op][0])
	}
	group.Wait()
	return map[string]result{"get": summarize(totals["get"], seconds), "put": summarize(totals["put"], seconds)}
}

func report(found interface{}) {
	if err := json.NewEncoder(os.Stdout).Encode(found); err != nil {
		fail("printing", err)
	}
}

func main() {
	list := flag.String("addresses", "", "host:port,...")
	op := flag.String("op", "put", "put, get, put_many, get_many, txn, mixed or fill")
	clients := flag.Int("clients", 64, "requests open at any time")
	seconds := flag.Float64("seconds", 3, "how long to measure")
	warmup := flag.Float64("warmup", 0.3, "seconds before that which are not counted")
	valueBytes := flag.Int("value", 100, "bytes of a value")
	rate := flag.Float64("rate", 300, "requests per second of mixed")
	putShare := flag.Float64("put-share", 0.3, "the share of puts in mixed")
	flag.Parse()
	addresses, value := strings.Split(*list, ","), strings.Repeat("v", *valueBytes)
	switch *op {
	case "fill":
		fill(addresses, *keys, value)
		fmt.Println("{}")
		return
	case "put", "get", "put_many", "get_many", "txn", "mixed":
	default:
		fail("-op", fmt.Errorf("%q is none of put, get, put_many, get_many, txn, mixed, fill", *op))
	}
	length := time.Duration((*warmup + *seconds) * float64(time.Second))
	// An unresponsive server must not hang the run.
	time.AfterFunc(length+grace, func() { fail("waiting", errors.New("no answer in time")) })
	if *op == "mixed" {
		gets, puts := connect(addresses, "get", *clients, value), connect(addresses, "put", *clients, value)
		report(openLoop(map[string][]ask{"get": gets, "put": puts}, *keys, *rate, *putShare, *seconds))
		return
	}
	asks := connect(addresses, *op, *clients, value)
	until := time.Now().Add(length)
	from := until.Add(-time.Duration(*seconds * float64(time.Second)))
	workers := make([]worker, *clients)
	var group sync.WaitGroup
	for w := range workers {
		group.Add(1)
		go func(w int) {
			defer group.Done()
			luck := rand.New(rand.NewSource(time.Now().UnixNano() + int64(w)))
			workers[w].run(asks[w], luck, *keys, from, until)
		}(w)
	}
	group.Wait()
	total := summarize(workers, *seconds)
	if isBatch(*op) {
		total.OpsPerSecond *= float64(*batchKeys)
	}
	report(total)
}
