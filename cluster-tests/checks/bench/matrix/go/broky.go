// broky's package for Go.
package main

import (
	"broky"
	"context"
)

func connectBroky() client {
	ctx := context.Background()
	c := must(broky.New(broky.Options{Servers: []string{plan.Server}}))
	return client{
		push: func(key string) { must(c.Push(ctx, broky.Message{Key: key, Payload: payload})) },
		batch: func() {
			var messages []broky.Message
			for _, key := range plan.Keys {
				messages = append(messages, broky.Message{Key: key, Payload: payload})
			}
			must(c.PushMany(ctx, messages))
		},
		set: func(key string) { must(c.SetValue(ctx, broky.Message{Key: key, Payload: payload})) },
		get: func(key string) []byte { return must(c.Value(ctx, key, broky.ReadOptions{})).Payload },
		list: func() (values [][]byte) {
			for _, value := range must(c.Values(ctx, plan.Pattern, broky.ReadOptions{})) {
				values = append(values, value.Payload)
			}
			return values
		},
		enqueue: func() { must(c.Enqueue(ctx, plan.Name, payload, broky.JobOptions{})) },
		request: func() []byte { return must(c.Request(ctx, plan.Name, payload, broky.RequestOptions{})) },
		subscribe: func(fromStart bool, handle handler) func() {
			options := broky.SubscribeOptions{Patterns: []string{plan.Pattern}}
			if fromStart {
				options.From = broky.Earliest
			}
			open, stop := context.WithCancel(ctx)
			subscription := must(c.Subscribe(open, options))
			go func() {
				defer subscription.Close()
				for event, err := subscription.Next(); open.Err() == nil; event, err = subscription.Next() {
					check(err)
					require(event.Gap == nil, "no message is missing")
					if message := event.Message; message != nil {
						handle(message.Payload, func() { go func() { check(c.Reply(ctx, *message, payload)) }() })
					}
				}
			}()
			return stop
		},
		work: func(handle handler) {
			run := func(_ context.Context, job *broky.Job) error {
				handle(job.Payload, func() { check(c.Reply(ctx, job.Message, payload)) })
				return nil
			}
			options := broky.WorkOptions{Concurrency: plan.Handlers, OnError: func(err error, _ *broky.Job) { check(err) }}
			go func() { check(c.Work(ctx, plan.Name, run, options)) }()
		},
	}
}
