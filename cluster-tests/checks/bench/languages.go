//go:build ignore

// The load of languages.py for Go, with broky's package or with the client of NATS.
//
// The arguments are the kind of broker, a server, and broky's queue. Each line of stdin has a work, the callers, the calls
// of each, and the size of a payload. When the work is done, the program prints an empty line.
package main

import (
	"broky"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"

	"github.com/nats-io/nats.go"
)

// A broker confirms each write when it has its copies. A retry would store nothing twice.
type broker struct {
	push    func(key string, payload []byte) error
	enqueue func(payload []byte) error
}

const handlers = 32

var unfinished sync.WaitGroup // jobs

func main() {
	b := map[string]func(string) broker{"broky": connectBroky, "jetstream": connectJetStream}[os.Args[1]](os.Args[2])
	for {
		var work string
		var callers, calls, size int
		if _, err := fmt.Scan(&work, &callers, &calls, &size); err != nil {
			return
		}
		payload := make([]byte, size)
		for at := range payload {
			payload[at] = 'x'
		}
		var running sync.WaitGroup
		for caller := range callers {
			running.Go(func() {
				for call := range calls {
					if work == "push" {
						check(b.push("orders."+strconv.Itoa((caller*calls+call)%1000), payload))
					} else {
						unfinished.Add(1)
						check(b.enqueue(payload))
					}
				}
			})
		}
		running.Wait()
		unfinished.Wait()
		fmt.Println()
	}
}

func connectBroky(server string) broker {
	ctx := context.Background()
	client, err := broky.New(broky.Options{Servers: []string{server}})
	check(err)
	queue := os.Args[3]
	handle := func(context.Context, *broky.Job) error {
		unfinished.Done()
		return nil
	}
	go func() { check(client.Work(ctx, queue, handle, broky.WorkOptions{Concurrency: handlers})) }()
	return broker{
		push: func(key string, payload []byte) error {
			_, err := client.Push(ctx, broky.Message{Key: key, Payload: payload})
			return err
		},
		enqueue: func(payload []byte) error {
			_, err := client.Enqueue(ctx, queue, payload, broky.JobOptions{})
			return err
		},
	}
}

func connectJetStream(server string) broker {
	connection, err := nats.Connect("nats://" + server)
	check(err)
	stream, err := connection.JetStream()
	check(err)
	for name, retention := range map[string]nats.RetentionPolicy{"orders": nats.LimitsPolicy, "mail": nats.WorkQueuePolicy} {
		config := nats.StreamConfig{Name: name, Subjects: []string{name + ".*"}, Retention: retention}
		config.Storage, config.Replicas, config.MaxBytes = nats.MemoryStorage, 3, 512<<20
		_, err = stream.AddStream(&config)
		check(err)
	}
	// This worker waits for no answer to its acknowledgements, which costs the least.
	_, err = stream.QueueSubscribe("mail.*", "workers", func(*nats.Msg) { unfinished.Done() }, nats.AckExplicit())
	check(err)
	var numbers atomic.Int64
	push := func(key string, payload []byte) error {
		_, err := stream.Publish(key, payload, nats.MsgId(strconv.FormatInt(numbers.Add(1), 10)))
		return err
	}
	return broker{push: push, enqueue: func(payload []byte) error { return push("mail.job", payload) }}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
