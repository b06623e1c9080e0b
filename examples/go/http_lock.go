// This program holds a lock through the gateway's HTTP API.
package main

import (
	"fmt"
	"log"
	"net/http"
	"strings"
)

const lock = "http://127.0.0.1:8080/v1/kv/ledger/locks/report"

func send(method, url, body, header, value string) *http.Response {
	request, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		log.Fatal(err)
	}
	request.Header.Set(header, value)
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		log.Fatal(err)
	}
	response.Body.Close()
	return response
}

func main() {
	acquired := send("PUT", lock+"?ttl_ms=30000", "worker-1", "If-None-Match", "*")
	if acquired.StatusCode != http.StatusNoContent {
		log.Fatal("the lock was not acquired: ", acquired.Status)
	}
	fmt.Println("holding the lock")
	released := send("DELETE", lock, "", "If-Match", acquired.Header.Get("ETag"))
	fmt.Println("released:", released.Status)
}
