// nats.go, for NATS core and for JetStream.
package main

import (
	"time"

	"github.com/nats-io/nats.go"
)

const natsTimeout = 30 * time.Second

func dialNats() *nats.Conn {
	options := nats.GetDefaultOptions()
	options.Url, options.Secure, options.TLSConfig = "nats://"+plan.Server, secure != nil, secure
	return must(options.Connect())
}

func deliver(handle handler) nats.MsgHandler {
	return func(message *nats.Msg) { handle(message.Data, func() { check(message.Respond(payload)) }) }
}

// NATS core confirms no message, so it only serves works that wait for a delivery.
func connectNats() client {
	c := dialNats()
	push := func(key string) { check(c.Publish(key, payload)) }
	return client{
		push: push,
		batch: func() {
			for _, key := range plan.Keys {
				push(key)
			}
		},
		request: func() []byte { return must(c.Request(plan.Name, payload, natsTimeout)).Data },
		subscribe: func(_ bool, handle handler) func() {
			must(c.Subscribe(plan.Pattern, deliver(handle)))
			check(c.Flush())
			return nil
		},
		work: func(handle handler) {
			must(c.QueueSubscribe(plan.Name, "workers", deliver(handle)))
			check(c.Flush())
		},
	}
}

// Each message has an id, so that a retry would store nothing twice, as with broky.
func connectJetStream() client {
	c := must(dialNats().JetStream(nats.MaxWait(natsTimeout)))
	push := func(key string) {
		require(!must(c.Publish(key, payload, nats.MsgId(unique()))).Duplicate, "the message is new")
	}
	return client{
		push: push,
		batch: func() {
			var answers []nats.PubAckFuture
			for _, key := range plan.Keys {
				answers = append(answers, must(c.PublishAsync(key, payload, nats.MsgId(unique()))))
			}
			for _, answer := range answers {
				select {
				case <-answer.Ok():
				case err := <-answer.Err():
					check(err)
				}
			}
		},
		set:     push,
		enqueue: func() { push(plan.Name) },
		// The stream of a fan-out is still empty, so each subscriber can begin at the start.
		subscribe: func(_ bool, handle handler) func() {
			subscription := must(c.Subscribe(plan.Pattern, deliver(handle), nats.OrderedConsumer(), nats.BindStream(plan.Name)))
			return func() { check(subscription.Unsubscribe()) }
		},
		// This worker waits for no answer to its acknowledgements, which costs the least.
		work: func(handle handler) {
			must(c.QueueSubscribe(plan.Name, "workers", deliver(handle), nats.AckExplicit()))
		},
	}
}
