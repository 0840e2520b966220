//go:build ignore

// A feed that survives failovers, with the generated client of PubSub. docs/grpc.md says how to build it.
//
// "feed push" pushes the lines of its input, and "feed sub" prints them. Each instance of "feed work GROUP [PATTERN ...]" prints its
// share of them. "feed later GROUP" enqueues its lines with a delay, and "feed request" prints the replies of "feed respond".
//
// BROKY_SERVER lists the nodes. BROKY_TLS_CA and BROKY_TOKEN are optional.
package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	_ "embed"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	pb "feed/broky/pubsub/v1"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health" // for the health check in the service config
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
)

//go:embed service_config.json
var serviceConfig string

var connection *grpc.ClientConn

func main() {
	connection = connect()
	switch {
	case len(os.Args) > 1 && os.Args[1] == "push":
		push()
	case len(os.Args) > 2 && os.Args[1] == "work":
		work(os.Args[2], os.Args[3:], func(message *pb.Message) []*pb.Reply {
			fmt.Println(string(message.Payload))
			return nil
		})
	case len(os.Args) > 2 && os.Args[1] == "later":
		later(os.Args[2])
	case len(os.Args) > 1 && os.Args[1] == "respond":
		work("upper", []string{"upper.*"}, func(request *pb.Message) []*pb.Reply {
			return []*pb.Reply{{To: request.Headers, Payload: bytes.ToUpper(request.Payload)}}
		})
	case len(os.Args) > 1 && os.Args[1] == "request":
		eachLine(func(line []byte) {
			response := call(pb.PubSubClient.Request, &pb.RequestMessage{Key: "upper.text", Payload: line})
			fmt.Println(string(response.Payload))
		})
	default:
		request := &pb.SubscribeRequest{Patterns: []string{"orders.*"}, Start: pb.SubscribeRequest_EARLIEST, ShortTokens: true}
		retry(10*time.Second, func(ctx context.Context, broky pb.PubSubClient) error { return read(ctx, broky, request) })
	}
}

// push sends the lines that have arrived as one batch.
func push() {
	input := bufio.NewReader(os.Stdin)
	batch := &pb.PushBatchRequest{RetryKey: rand.Text()}
	for {
		line, err := input.ReadBytes('\n')
		if len(line) == 0 && err == io.EOF {
			return
		} else if err != io.EOF {
			check(err)
		}
		batch.Messages = append(batch.Messages, &pb.PushRequest{Key: "orders.eu", Payload: bytes.TrimSpace(line)})
		if input.Buffered() == 0 || len(batch.Messages) == 1000 {
			batch.Number++
			call(pb.PubSubClient.PushBatch, batch)
			batch.Messages = nil
		}
	}
}

// later also repeats a job, until its input ends.
func later(queue string) {
	enqueue := func(job *pb.EnqueueRequest) string {
		job.Group, job.CreateQueue, job.RetryKey = queue, true, rand.Text()
		return call(pb.PubSubClient.Enqueue, job).Outcome
	}
	enqueue(&pb.EnqueueRequest{Name: "report", Payload: []byte("report"), EveryMs: 2000})
	eachLine(func(line []byte) {
		fmt.Println(string(line), enqueue(&pb.EnqueueRequest{Payload: line, DelayMs: 1000}))
	})
	call(pb.PubSubClient.Cancel, &pb.CancelRequest{Group: queue, Name: "report", RetryKey: rand.Text()})
}

func eachLine(handle func([]byte)) {
	input := bufio.NewScanner(os.Stdin)
	for input.Scan() {
		handle(input.Bytes())
	}
	check(input.Err())
}

func work(group string, patterns []string, handle func(*pb.Message) []*pb.Reply) {
	take := &pb.TakeRequest{Group: group, Patterns: patterns, CreateQueue: len(patterns) == 0, Member: rand.Text()}
	for {
		take.Sequence++
		taken := call(pb.PubSubClient.Take, take)
		for _, gap := range taken.Gaps {
			log.Print("the group has lost jobs: ", gap)
		}
		for _, job := range taken.Jobs {
			replies := handle(job.Message)
			call(pb.PubSubClient.Settle, &pb.SettleRequest{Group: group, Member: take.Member, Receipts: []string{job.Receipt}, Replies: replies})
		}
	}
}

// call repeats a request until it has a response.
func call[Q, R any](method func(pb.PubSubClient, context.Context, Q, ...grpc.CallOption) (R, error), request Q) (response R) {
	retry(5*time.Second, func(ctx context.Context, broky pb.PubSubClient) (err error) {
		if response, err = method(broky, ctx, request); err != nil {
			log.Print(err)
		}
		return err
	})
	return response
}

// retry gives each attempt a deadline. After a failure it connects again, and so leaves out a frozen node.
func retry(timeout time.Duration, attempt func(context.Context, pb.PubSubClient) error) {
	for {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		if token := os.Getenv("BROKY_TOKEN"); token != "" {
			ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
		}
		err := attempt(ctx, pb.NewPubSubClient(connection))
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
		request.ResumeToken = cmp.Or(batch.ResumeToken, request.ResumeToken+batch.TokenSuffix)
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
	security := grpc.WithInsecure()
	if ca := os.Getenv("BROKY_TLS_CA"); ca != "" {
		tls, err := credentials.NewClientTLSFromFile(ca, "")
		check(err)
		security = grpc.WithTransportCredentials(tls)
	}
	// With TLS, each node's certificate must have this name.
	connection, err := grpc.Dial("nodes:///localhost", grpc.WithResolvers(nodes), security, grpc.WithDefaultServiceConfig(serviceConfig))
	check(err)
	return connection
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
