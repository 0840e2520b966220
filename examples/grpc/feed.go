//go:build ignore

// A feed that survives failovers, with the generated client of PubSub. docs/grpc.md says how to build it.
//
// "feed push" pushes the lines of its input, and "feed sub" prints them. BROKY_SERVER lists the nodes.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	_ "embed"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	pb "feed/broky/pubsub/v1"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
)

//go:embed service_config.json
var serviceConfig string

func main() {
	broky := connect(strings.Split(os.Getenv("BROKY_SERVER"), ","))
	if len(os.Args) > 1 && os.Args[1] == "push" {
		lines := bufio.NewScanner(os.Stdin)
		for lines.Scan() {
			request := &pb.PushRequest{Key: "orders.eu", Payload: lines.Bytes(), RetryKey: rand.Text()}
			_, err := broky.Push(context.Background(), request)
			check(err)
		}
		check(lines.Err())
		return
	}
	request := &pb.SubscribeRequest{Patterns: []string{"orders.*"}, Start: pb.SubscribeRequest_EARLIEST}
	for {
		if err := read(broky, request); status.Code(err) != codes.Unavailable {
			log.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func read(broky pb.PubSubClient, request *pb.SubscribeRequest) error {
	batches, err := broky.Subscribe(context.Background(), request)
	if err != nil {
		return err
	}
	for {
		batch, err := batches.Recv()
		if err != nil {
			return err
		}
		for _, gap := range batch.Gaps {
			fmt.Println(gap)
		}
		for _, message := range batch.Messages {
			fmt.Println(string(message.Payload))
		}
		request.ResumeToken = batch.ResumeToken
	}
}

// With one DNS name for all nodes, the target "dns:///NAME:7400" replaces this resolver.
func connect(servers []string) pb.PubSubClient {
	var state resolver.State
	for _, server := range servers {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: server})
	}
	nodes := manual.NewBuilderWithScheme("nodes")
	nodes.InitialState(state)
	connection, err := grpc.Dial("nodes:///broky", grpc.WithResolvers(nodes), grpc.WithInsecure(),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}))
	check(err)
	return pb.NewPubSubClient(connection)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
