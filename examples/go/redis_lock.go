// This program holds a lock through the gateway's Redis protocol.
package main

import (
	"crypto/rand"
	"fmt"
	"log"

	"github.com/gomodule/redigo/redis"
)

func main() {
	conn, err := redis.Dial("tcp", "127.0.0.1:6379")
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	token := make([]byte, 16)
	rand.Read(token)
	if _, err := redis.String(conn.Do("SET", "locks:report", token, "NX", "PX", 30000)); err != nil {
		log.Fatal("the lock was not acquired: ", err)
	}
	fmt.Println("holding the lock")

	conn.Send("WATCH", "locks:report")
	if holder, _ := redis.String(conn.Do("GET", "locks:report")); holder == string(token) {
		conn.Send("MULTI")
		conn.Send("DEL", "locks:report")
		_, err := redis.Values(conn.Do("EXEC"))
		fmt.Println("released:", err == nil)
	}
}
