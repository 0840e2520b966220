// The load of the matrix in Go. Each other file has the calls of one client.
//
// The argument is a plan in JSON; loads.py describes it, and the lines of stdin and stdout.
package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"sync"
)

// A client has the calls that its interface offers. A write returns when the broker has confirmed it.
type client struct {
	push    func(key string)
	batch   func() // one message for each key
	set     func(key string)
	get     func(key string) []byte
	list    func() [][]byte
	enqueue func()
	request func() []byte
	// subscribe returns when the subscription is active.
	subscribe func(fromStart bool, handle handler) (stop func())
	// work acknowledges each job after its handler.
	work func(handle handler)
}

// A handler calls reply to answer a request.
type handler func(body []byte, reply func())

var (
	plan struct {
		Kind, Server, Work, Name, Pattern                              string
		Keys                                                           []string
		Callers, Size, Messages, Subscribers, Handlers, Replicas, Keep int
	}
	payload  []byte
	expected sync.WaitGroup // payloads; one too many is a panic
	token    = os.Getenv("BROKY_TOKEN")
	secure   = trust(os.Getenv("BROKY_TLS_CA")) // nil without TLS
)

func main() {
	check(json.Unmarshal([]byte(os.Args[1]), &plan))
	payload = bytes.Repeat([]byte("x"), plan.Size)
	call := prepare(map[string]func() client{
		"broky": connectBroky, "grpc": connectGrpc, "http": connectHTTP, "mqtt": connectMqtt, "mosquitto": connectMqtt,
		"jetstream": connectJetStream, "nats": connectNats, "valkey": connectValkey, "pubsub": connectPubSub,
	}[plan.Kind])
	for {
		var calls int
		if _, err := fmt.Scan(&calls); err != nil {
			return
		}
		var callers sync.WaitGroup
		for caller := range plan.Callers {
			callers.Go(func() {
				for number := range calls {
					call(plan.Keys[(caller+number*plan.Callers)%len(plan.Keys)])
				}
			})
		}
		callers.Wait()
		expected.Wait()
		fmt.Println()
	}
}

// prepare returns one call of the work. Each subscriber, worker and responder has a client of its own.
func prepare(connect func() client) func(key string) {
	c := connect()
	receive := func(body []byte, _ func()) {
		verify(body)
		expected.Done()
	}
	answer := func(body []byte, reply func()) {
		verify(body)
		reply()
	}
	if plan.Work == "get" || plan.Work == "list" {
		for _, key := range plan.Keys {
			c.set(key)
		}
	}
	switch plan.Work {
	case "push":
		return c.push
	case "batch":
		return func(string) { c.batch() }
	case "fan-out":
		for range plan.Subscribers {
			connect().subscribe(false, receive)
		}
		return func(key string) {
			expected.Add(plan.Messages * plan.Subscribers)
			if plan.Messages == 1 {
				c.push(key)
			} else {
				c.batch()
			}
			expected.Wait()
		}
	case "replay":
		for range plan.Messages / len(plan.Keys) {
			c.batch()
		}
		return func(string) {
			expected.Add(plan.Messages)
			stop := c.subscribe(true, receive)
			expected.Wait()
			stop()
		}
	case "set":
		return c.set
	case "get":
		return func(key string) { verify(c.get(key)) }
	case "list":
		return func(string) {
			values := c.list()
			require(len(values) == len(plan.Keys), "the list has each value")
			for _, value := range values {
				verify(value)
			}
		}
	case "job":
		connect().work(receive)
		return func(string) {
			expected.Add(1)
			c.enqueue()
		}
	case "request":
		connect().subscribe(false, answer)
	case "service":
		connect().work(answer)
	}
	return func(string) { verify(c.request()) }
}

func trust(file string) *tls.Config {
	if file == "" {
		return nil
	}
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(must(os.ReadFile(file)))
	return &tls.Config{RootCAs: authorities, ServerName: "127.0.0.1"}
}

func verify(body []byte) {
	require(bytes.Equal(body, payload), "the payload is unchanged")
}

func require(holds bool, claim string) {
	if !holds {
		log.Fatalf("%s: not true: %s", plan.Kind, claim)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatalf("%s: %v", plan.Kind, err)
	}
}
