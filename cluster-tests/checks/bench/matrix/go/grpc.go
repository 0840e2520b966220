// The generated stubs of the service PubSub, used as docs/grpc.md says.
package main

import (
	"context"
	"crypto/rand"
	"strconv"
	"sync"
	"sync/atomic"

	pb "feed/broky/pubsub/v1"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

const (
	replyTo       = "broky-reply-to"
	correlationID = "broky-correlation-id"
	// With a fixed window, gRPC for Go sends no ping after each response.
	windowBytes = 1 << 20
)

var (
	runID   = rand.Text()
	numbers atomic.Int64
)

// unique returns a retry key, or another id.
func unique() string {
	return runID + strconv.FormatInt(numbers.Add(1), 10)
}

type stubs struct {
	pb.PubSubClient
	ctx context.Context
}

func connectGrpc() client {
	ctx, security := context.Background(), grpc.WithInsecure()
	if secure != nil {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
		security = grpc.WithTransportCredentials(credentials.NewTLS(secure))
	}
	connection := must(grpc.Dial(plan.Server, security, grpc.WithInitialWindowSize(windowBytes), grpc.WithInitialConnWindowSize(windowBytes)))
	s := stubs{pb.NewPubSubClient(connection), ctx}
	batch := &pb.PushBatchRequest{RetryKey: unique()}
	return client{
		push: func(key string) { s.push(&pb.PushRequest{Key: key}) },
		batch: func() {
			batch.Number++
			batch.Messages = nil
			for _, key := range plan.Keys {
				batch.Messages = append(batch.Messages, &pb.PushRequest{Key: key, Payload: payload})
			}
			require(!must(s.PushBatch(ctx, batch)).Duplicate, "the batch is new")
		},
		set: func(key string) { s.push(&pb.PushRequest{Key: key, Retain: true}) },
		get: func(key string) []byte { return must(s.Get(ctx, &pb.GetRequest{Key: key})).Payload },
		enqueue: func() {
			must(s.Enqueue(ctx, &pb.EnqueueRequest{Group: plan.Name, Payload: payload, RetryKey: unique()}))
		},
		request: func() []byte {
			return must(s.Request(ctx, &pb.RequestMessage{Key: plan.Name, Payload: payload})).Payload
		},
		subscribe: func(fromStart bool, handle handler) func() {
			request := &pb.SubscribeRequest{Patterns: []string{plan.Pattern}, ShortTokens: true}
			if fromStart {
				request.Start = pb.SubscribeRequest_EARLIEST
			}
			return s.subscribe(request, func(message *pb.Message) { handle(message.Payload, func() { go s.reply(message) }) })
		},
		work: func(handle handler) { go s.work(handle) },
	}
}

func (s stubs) push(request *pb.PushRequest) {
	request.Payload, request.RetryKey = payload, unique()
	require(!must(s.Push(s.ctx, request)).Duplicate, "the message is new")
}

func (s stubs) reply(request *pb.Message) {
	must(s.Settle(s.ctx, &pb.SettleRequest{Replies: []*pb.Reply{{To: request.Headers, Payload: payload}}}))
}

func (s stubs) subscribe(request *pb.SubscribeRequest, handle func(*pb.Message)) func() {
	open, stop := context.WithCancel(s.ctx)
	batches := must(s.Subscribe(open, request))
	first := must(batches.Recv())
	go func() {
		for batch, err := first, error(nil); open.Err() == nil; batch, err = batches.Recv() {
			check(err)
			require(len(batch.Gaps) == 0, "no message is missing")
			for _, message := range batch.Messages {
				handle(message)
			}
		}
	}()
	return stop
}

func (s stubs) work(handle handler) {
	take := &pb.TakeRequest{Group: plan.Name, Member: unique(), Max: uint32(plan.Handlers)}
	for take.Sequence = 1; ; take.Sequence++ {
		settle := &pb.SettleRequest{Group: take.Group, Member: take.Member}
		var handlers sync.WaitGroup
		var mutex sync.Mutex
		for _, job := range must(s.Take(s.ctx, take)).Jobs {
			reply := func() {
				mutex.Lock()
				defer mutex.Unlock()
				settle.Replies = append(settle.Replies, &pb.Reply{To: job.Message.Headers, Payload: payload})
			}
			handlers.Go(func() { handle(job.Message.Payload, reply) })
			settle.Receipts = append(settle.Receipts, job.Receipt)
		}
		handlers.Wait()
		if settle.Receipts != nil {
			require(len(must(s.Settle(s.ctx, settle)).Stale) == 0, "each job is acknowledged")
		}
	}
}
