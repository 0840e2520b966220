//go:build ignore

// A load with the stock Go clients of gRPC and NATS. stock.py builds it, and table.py has the works.
//
// It prints one JSON object: the messages a second, and the percentiles of a call's time in microseconds.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	pb "feed/broky/pubsub/v1"

	"github.com/nats-io/nats.go"
	"google.golang.org/grpc"
)

const (
	keys    = 1000
	timeout = 3 * time.Minute
	// With a fixed window, gRPC for Go sends no ping after each response.
	windowBytes = 1 << 20
)

var (
	kind        = flag.String("kind", "broky", "broky, jetstream or nats")
	addresses   = flag.String("servers", "", "the addresses, separated by commas; the clients take them in turn")
	callers     = flag.Int("callers", 1, "each has its own connection, and waits for its answer")
	batch       = flag.Int("batch", 1, "the messages of a call")
	subscribers = flag.Int("subscribers", 0, "with one caller, which then also waits until each has the message")
	seconds     = flag.Float64("seconds", 1, "the measured time, after a warm-up of half as long")
	payload     = make([]byte, 128)
	delivered   sync.WaitGroup
)

// A pusher makes the call with this number, so that a retry would store nothing twice.
type pusher func(number int)

func main() {
	flag.Parse()
	servers := strings.Split(*addresses, ",")
	connect := map[string]func(string, bool) pusher{"broky": connectBroky, "jetstream": connectNats, "nats": connectNats}[*kind]
	for at := range *subscribers {
		connect(servers[at%len(servers)], true)
	}
	var pushers []pusher
	for at := range *callers {
		pushers = append(pushers, connect(servers[at%len(servers)], false))
	}
	length := time.Duration(*seconds * float64(time.Second))
	begun := time.Now().Add(length / 2)
	results := make(chan []time.Duration)
	for _, push := range pushers {
		go func() { results <- keepCalling(push, begun, begun.Add(length)) }()
	}
	var times []time.Duration
	for range pushers {
		times = append(times, <-results...)
	}
	slices.Sort(times)
	check(json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"rate": float64(len(times)**batch) / time.Since(begun).Seconds(),
		"p50":  float64(times[len(times)/2].Microseconds()),
		"p99":  float64(times[len(times)*99/100].Microseconds()),
	}))
}

func keepCalling(push pusher, begun, end time.Time) (times []time.Duration) {
	for number := 1; len(times) == 0 || time.Now().Before(end); number++ {
		called := time.Now()
		delivered.Add(*subscribers * *batch)
		push(number)
		delivered.Wait()
		if called.After(begun) {
			times = append(times, time.Since(called))
		}
	}
	return times
}

func keyOf(number, index int) string {
	return "orders." + strconv.Itoa((number**batch+index)%keys)
}

func connectBroky(address string, reads bool) pusher {
	connection, err := grpc.Dial(address, grpc.WithInsecure(), grpc.WithBlock(),
		grpc.WithInitialWindowSize(windowBytes), grpc.WithInitialConnWindowSize(windowBytes))
	check(err)
	broky, caller := pb.NewPubSubClient(connection), rand.Text()
	if reads {
		request := &pb.SubscribeRequest{Patterns: []string{"orders.*"}, ShortTokens: true}
		batches, err := broky.Subscribe(context.Background(), request)
		check(err)
		_, err = batches.Recv()
		check(err)
		go func() {
			for {
				batch, err := batches.Recv()
				check(err)
				delivered.Add(-len(batch.Messages))
			}
		}()
	}
	return func(number int) {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		if *batch == 1 {
			_, err := broky.Push(ctx, &pb.PushRequest{Key: keyOf(number, 0), Payload: payload, RetryKey: caller + strconv.Itoa(number)})
			check(err)
			return
		}
		request := &pb.PushBatchRequest{RetryKey: caller, Number: uint32(number)}
		for index := range *batch {
			request.Messages = append(request.Messages, &pb.PushRequest{Key: keyOf(number, index), Payload: payload})
		}
		_, err := broky.PushBatch(ctx, request)
		check(err)
	}
}

func connectNats(address string, reads bool) pusher {
	connection, err := nats.Connect("nats://" + address)
	check(err)
	if reads {
		_, err := connection.Subscribe("orders.*", func(*nats.Msg) { delivered.Done() })
		check(err)
		check(connection.Flush())
		return nil
	}
	if *kind == "nats" {
		return func(number int) { check(connection.Publish(keyOf(number, 0), payload)) }
	}
	stream, err := connection.JetStream(nats.MaxWait(timeout))
	check(err)
	config := nats.StreamConfig{Name: "orders", Subjects: []string{"orders.*"}, Storage: nats.MemoryStorage, Replicas: 3, MaxBytes: 64 << 20}
	_, err = stream.AddStream(&config)
	check(err)
	caller := rand.Text()
	return func(number int) {
		var answers []nats.PubAckFuture
		for index := range *batch - 1 {
			answer, err := stream.PublishAsync(keyOf(number, index), payload, nats.MsgId(fmt.Sprint(caller, number, " ", index)))
			check(err)
			answers = append(answers, answer)
		}
		_, err := stream.Publish(keyOf(number, *batch-1), payload, nats.MsgId(caller+strconv.Itoa(number)))
		check(err)
		for _, answer := range answers {
			select {
			case <-answer.Ok():
			case err := <-answer.Err():
				check(err)
			}
		}
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
