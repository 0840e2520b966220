// The generated stubs of the service PubSub, used as docs/grpc.md and docs/requests.md say.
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
	inbox := sync.OnceValue(s.openInbox)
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
		set:     func(key string) { s.push(&pb.PushRequest{Key: key, Retain: true}) },
		get:     func(key string) []byte { return must(s.Get(ctx, &pb.GetRequest{Key: key})).Payload },
		enqueue: func() { s.push(&pb.PushRequest{Key: plan.Name}) },
		request: func() []byte { return inbox()() },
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
	s.push(&pb.PushRequest{Key: string(request.Headers[replyTo]), Headers: map[string][]byte{correlationID: request.Headers[correlationID]}})
}

// openInbox returns a function that makes one request.
func (s stubs) openInbox() func() []byte {
	inbox := "!system/inbox/" + unique()
	var waiting sync.Map
	s.subscribe(&pb.SubscribeRequest{Patterns: []string{inbox}, ShortTokens: true}, func(reply *pb.Message) {
		caller, _ := waiting.LoadAndDelete(string(reply.Headers[correlationID]))
		caller.(chan []byte) <- reply.Payload
	})
	return func() []byte {
		id, reply := unique(), make(chan []byte, 1)
		waiting.Store(id, reply)
		s.push(&pb.PushRequest{Key: plan.Name, TtlMs: 10_000, Headers: map[string][]byte{replyTo: []byte(inbox), correlationID: []byte(id)}})
		return <-reply
	}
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
		for _, job := range must(s.Take(s.ctx, take)).Jobs {
			handlers.Go(func() { handle(job.Message.Payload, func() { s.reply(job.Message) }) })
			settle.Receipts = append(settle.Receipts, job.Receipt)
		}
		handlers.Wait()
		if settle.Receipts != nil {
			require(len(must(s.Settle(s.ctx, settle)).Stale) == 0, "each job is acknowledged")
		}
	}
}
