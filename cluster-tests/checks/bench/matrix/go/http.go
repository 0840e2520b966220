// Go's HTTP client, with one request for each call, as docs/http.md says.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"net/url"
	"sync"
)

type web struct{ *http.Client }

// A jsonMessage is also an event, a value or a job.
type jsonMessage struct {
	Type    string            `json:"type,omitempty"`
	Key     string            `json:"key"`
	Payload string            `json:"payload"`
	Headers map[string]string `json:"headers,omitempty"`
	Receipt string            `json:"receipt,omitempty"`
}

func connectHTTP() client {
	w := web{&http.Client{Transport: &http.Transport{TLSClientConfig: secure, MaxIdleConnsPerHost: 2 * plan.Handlers}}}
	producer, sequence, text := rand.Uint64(), 1, string(payload)
	return client{
		push: func(key string) { w.write("push/" + key) },
		batch: func() {
			var messages []jsonMessage
			for _, key := range plan.Keys {
				messages = append(messages, jsonMessage{Key: key, Payload: text})
			}
			w.call("POST", fmt.Sprintf("push?producer=%d&sequence=%d", producer, sequence), must(json.Marshal(messages)), "")
			sequence += len(messages)
		},
		set: func(key string) { w.write("push/" + key + "?retain=true") },
		get: func(key string) []byte { return w.call("GET", "values/"+key, nil, "") },
		list: func() (values [][]byte) {
			var messages []jsonMessage
			check(json.Unmarshal(w.call("GET", "values?pattern="+plan.Pattern, nil, ""), &messages))
			for _, message := range messages {
				values = append(values, []byte(message.Payload))
			}
			return values
		},
		enqueue:   func() { w.write("groups/" + plan.Name + "/enqueue") },
		request:   func() []byte { return w.call("POST", "request/"+plan.Name, payload, "") },
		subscribe: w.subscribe,
		work:      func(handle handler) { go w.work(handle) },
	}
}

func (w web) subscribe(fromStart bool, handle handler) func() {
	path := "subscribe?ids=true&pattern=" + plan.Pattern
	if fromStart {
		path += "&from=earliest"
	}
	open, stop := context.WithCancel(context.Background())
	events := json.NewDecoder(w.open(open, "GET", path, nil, ""))
	var first jsonMessage
	check(events.Decode(&first))
	require(first.Type == "ready", "the subscription is active")
	go func() {
		for {
			var event jsonMessage
			err := events.Decode(&event)
			if open.Err() != nil {
				return
			}
			check(err)
			require(event.Type != "gap", "no message is missing")
			if event.Type == "message" {
				handle([]byte(event.Payload), func() { go w.reply(event) })
			}
		}
	}()
	return stop
}

func (w web) work(handle handler) {
	for {
		var taken struct{ Jobs []jsonMessage }
		check(json.Unmarshal(w.call("POST", fmt.Sprintf("groups/%s/take?max=%d", plan.Name, plan.Handlers), nil, ""), &taken))
		var receipts []string
		var handlers sync.WaitGroup
		for _, job := range taken.Jobs {
			handlers.Go(func() { handle([]byte(job.Payload), func() { w.reply(job) }) })
			receipts = append(receipts, job.Receipt)
		}
		handlers.Wait()
		if receipts != nil {
			w.call("POST", "groups/"+plan.Name+"/ack", must(json.Marshal(receipts)), "")
		}
	}
}

func (w web) reply(request jsonMessage) {
	w.write("push/" + url.PathEscape(request.Headers[replyTo]) + "?header=" + url.QueryEscape(correlationID+"="+request.Headers[correlationID]))
}

func (w web) write(path string) {
	w.call("POST", path, payload, unique())
}

func (w web) call(method, path string, body []byte, retryKey string) []byte {
	answer := w.open(context.Background(), method, path, body, retryKey)
	defer answer.Close()
	return must(io.ReadAll(answer))
}

func (w web) open(ctx context.Context, method, path string, body []byte, retryKey string) io.ReadCloser {
	request := must(http.NewRequestWithContext(ctx, method, "http://"+plan.Server+"/v1/"+path, bytes.NewReader(body)))
	if secure != nil {
		request.URL.Scheme = "https"
		request.Header.Set("Authorization", "Bearer "+token)
	}
	if retryKey != "" {
		request.Header.Set("Idempotency-Key", retryKey)
	}
	answer := must(w.Do(request))
	if answer.StatusCode != http.StatusOK {
		log.Fatalf("%s: %s: %s", path, answer.Status, must(io.ReadAll(answer.Body)))
	}
	return answer.Body
}
