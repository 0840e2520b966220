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
	_ "google.golang.org/grpc/health" // for the health check in the service config
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
)

//go:embed service_config.json
var serviceConfig string

var connection *grpc.ClientConn

func main() {
	connection = connect()
	if len(os.Args) > 1 && os.Args[1] == "push" {
		lines := bufio.NewScanner(os.Stdin)
		for lines.Scan() {
			request := &pb.PushRequest{Key: "orders.eu", Payload: lines.Bytes(), RetryKey: rand.Text()}
			retry(5*time.Second, func(ctx context.Context, broky pb.PubSubClient) error {
				_, err := broky.Push(ctx, request)
				if err != nil {
					log.Print(err)
				}
				return err
			})
		}
		check(lines.Err())
		return
	}
	request := &pb.SubscribeRequest{Patterns: []string{"orders.*"}, Start: pb.SubscribeRequest_EARLIEST}
	retry(10*time.Second, func(ctx context.Context, broky pb.PubSubClient) error { return read(ctx, broky, request) })
}

// retry gives each attempt a deadline. After a failure it connects again, and so leaves out a frozen node.
func retry(timeout time.Duration, call func(context.Context, pb.PubSubClient) error) {
	for {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		err := call(ctx, pb.NewPubSubClient(connection))
		cancel()
		switch status.Code(err) {
		case codes.Unavailable, codes.DeadlineExceeded, codes.Internal, codes.Canceled:
			connection.Close()
			time.Sleep(100 * time.Millisecond)
			connection = connect()
		default:
			check(err)
			return
		}
	}
}

func read(ctx context.Context, broky pb.PubSubClient, request *pb.SubscribeRequest) error {
	batches, err := broky.Subscribe(ctx, request)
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
func connect() *grpc.ClientConn {
	var state resolver.State
	for _, server := range strings.Split(os.Getenv("BROKY_SERVER"), ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: server})
	}
	nodes := manual.NewBuilderWithScheme("nodes")
	nodes.InitialState(state)
	connection, err := grpc.Dial("nodes:///broky", grpc.WithResolvers(nodes), grpc.WithInsecure(),
		grpc.WithDefaultServiceConfig(serviceConfig))
	check(err)
	return connection
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
