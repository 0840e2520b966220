// Makes the calls of scripts/check clients with the package for Go. driver.mjs does the same for TypeScript.
// Each line of stdin is a call. Each line of stdout has the call's id, and an event, its result or its error.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"broky"
)

type request struct {
	ID, Call, Key, Payload string
	Payloads               []string
	Client                 struct {
		Name, Token     string
		Servers, Tokens []string
		TimeoutMs       int
	}
	Options struct {
		Name, Cron, Zone, From, After, Partition, Pattern           string
		Headers                                                     map[string]string
		Replace, Create, IfAbsent                                   bool
		IfOffset                                                    *uint64 `json:",string"`
		Concurrency, MaxAttempts                                    int
		BacklogMax                                                  int64
		DelayMs, DueMs, EveryMs, WindowMs, AckDeadlineMs, BackoffMs int
		TimeLimitMs, TimeoutMs                                      int
		Fair                                                        json.RawMessage
		Evictable                                                   bool
	}
}

type emitter func(kind string, value any)

var clients, stops, postponed sync.Map

func main() {
	input := json.NewDecoder(os.Stdin)
	output := log.New(os.Stdout, "", 0)
	for {
		var r request
		if err := input.Decode(&r); err != nil {
			log.Fatal(err)
		}
		emit := func(kind string, value any) {
			line, _ := json.Marshal(map[string]any{"id": r.ID, "kind": kind, "value": value})
			output.Printf("%s", line)
		}
		go func() {
			if result, err := perform(r, emit); err == nil {
				emit("result", result)
			} else {
				failure := describe(err)
				failure["codes"] = result
				emit("failure", failure)
			}
		}()
	}
}

func perform(r request, emit emitter) (any, error) {
	if r.Call == "stop" {
		stop, _ := stops.Load(r.Key)
		stop.(context.CancelFunc)()
		return nil, nil
	}
	client, err := clientOf(r)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	stops.Store(r.ID, stop)
	defer stops.Delete(r.ID)
	o := r.Options
	message := broky.Message{Key: r.Key, Partition: o.Partition, Payload: bytes(r.Payload), IfAbsent: o.IfAbsent, IfOffset: o.IfOffset}
	message.Headers = o.Headers
	message.Evictable = o.Evictable
	switch r.Call {
	case "push":
		outcome, err := client.Push(ctx, message)
		return fmt.Sprint(outcome.Offset), err
	case "setValue":
		outcome, err := client.SetValue(ctx, message)
		return fmt.Sprint(outcome.Offset), err
	case "pushMany":
		return pushMany(ctx, client, r)
	case "value":
		value, err := client.Value(ctx, r.Key, broky.ReadOptions{Partition: o.Partition})
		if value == nil {
			return nil, err
		}
		return map[string]string{"payload": text(value.Payload), "offset": fmt.Sprint(value.Offset)}, err
	case "values":
		values, err := client.Values(ctx, r.Key, broky.ReadOptions{})
		payloads := []string{}
		for _, value := range values {
			payloads = append(payloads, text(value.Payload))
		}
		return payloads, err
	case "createQueue":
		return nil, client.CreateQueue(ctx, r.Key, broky.QueueOptions{
			AckDeadline: ms(o.AckDeadlineMs), MaxAttempts: o.MaxAttempts, Backoff: ms(o.BackoffMs), BacklogMax: o.BacklogMax,
			TimeLimit: ms(o.TimeLimitMs), Pattern: o.Pattern, Fair: broky.Fairness(o.Fair),
		})
	case "updateQueue":
		return nil, client.UpdateQueue(ctx, r.Key, broky.QueueOptions{Fair: broky.Fairness(o.Fair)})
	case "enqueue":
		options := broky.JobOptions{
			Name: o.Name, Replace: o.Replace, Window: ms(o.WindowMs), Delay: ms(o.DelayMs), Every: ms(o.EveryMs),
			Cron: o.Cron, Zone: o.Zone, Headers: o.Headers, Create: o.Create, Partition: o.Partition,
		}
		if o.DueMs > 0 {
			options.Due = time.UnixMilli(int64(o.DueMs))
		}
		enqueued, err := client.Enqueue(ctx, r.Key, message.Payload, options)
		return enqueued.Outcome, err
	case "request":
		reply, err := client.Request(ctx, r.Key, message.Payload, broky.RequestOptions{Timeout: ms(o.TimeoutMs)})
		return text(reply), err
	case "respond":
		return nil, client.Work(ctx, r.Key, func(ctx context.Context, job *broky.Job) error {
			if text(job.Payload) == "fail" {
				return client.ReplyError(ctx, job.Message, "no luck")
			}
			return client.Reply(ctx, job.Message, job.Payload)
		}, broky.WorkOptions{OnError: func(err error, _ *broky.Job) { emit("error", describe(err)) }})
	case "cancel":
		return client.Cancel(ctx, r.Key, o.Name)
	case "work":
		return nil, client.Work(ctx, r.Key, emit.handle, broky.WorkOptions{
			Concurrency: o.Concurrency, Create: o.Create,
			OnError: func(err error, _ *broky.Job) { emit("error", describe(err)) },
			OnGap:   func(gap broky.Gap) { emit("gap", gap.Reason) },
		})
	case "subscribe":
		return subscribe(ctx, client, r, emit)
	}
	return nil, fmt.Errorf("unknown call %s", r.Call)
}

func clientOf(r request) (*broky.Client, error) {
	if known, ok := clients.Load(r.Client.Name); ok {
		return known.(*broky.Client), nil
	}
	options := broky.Options{Servers: r.Client.Servers, Token: r.Client.Token, Timeout: ms(r.Client.TimeoutMs)}
	if tokens := r.Client.Tokens; tokens != nil {
		options.TokenFunc = func(context.Context) (string, error) {
			token := tokens[0]
			tokens = tokens[min(1, len(tokens)-1):]
			return token, nil
		}
	}
	client, err := broky.New(options)
	if err != nil {
		return nil, err
	}
	known, _ := clients.LoadOrStore(r.Client.Name, client)
	return known.(*broky.Client), nil
}

func pushMany(ctx context.Context, client *broky.Client, r request) (any, error) {
	var messages []broky.Message
	for _, payload := range r.Payloads {
		messages = append(messages, broky.Message{Key: r.Key, Payload: bytes(payload)})
	}
	outcomes, err := client.PushMany(ctx, messages)
	if err == nil {
		return len(outcomes), nil
	}
	codes := make([]string, len(outcomes))
	for index, outcome := range outcomes {
		if outcome.Err != nil {
			codes[index] = outcome.Err.Code
		}
	}
	return codes, err
}

func subscribe(ctx context.Context, client *broky.Client, r request, emit emitter) (any, error) {
	options := broky.SubscribeOptions{Patterns: []string{r.Key}, From: broky.Start(r.Options.From), After: r.Options.After}
	subscription, err := client.Subscribe(ctx, options)
	if err != nil {
		return nil, err
	}
	emit("ready", true)
	for {
		switch event, err := subscription.Next(); {
		case errors.Is(err, context.Canceled):
			return subscription.ID(), nil
		case err != nil:
			return nil, err
		case event.Gap != nil:
			emit("gap", event.Gap.Reason)
		case event.Message != nil:
			emit("message", text(event.Message.Payload))
			for text(event.Message.Payload) == "stall" && !exists(os.Getenv("GATES")+"/stall") {
				time.Sleep(100 * time.Millisecond)
			}
		}
	}
}

func (emit emitter) handle(ctx context.Context, job *broky.Job) error {
	payload := text(job.Payload)
	emit("run", map[string]any{"payload": payload, "attempt": job.Attempt, "name": job.Name, "headers": job.Headers})
	action, rest, _ := strings.Cut(payload, " ")
	switch {
	case action == "sleep":
		count, _ := strconv.Atoi(strings.Fields(rest)[0])
		select {
		case <-time.After(ms(count)):
		case <-ctx.Done():
			return errors.New("aborted")
		}
	case action == "wait" || action == "quit" || action == "hang" || action == "block":
		// scripts/check workers describes these actions.
		for !exists(os.Getenv("GATES") + "/" + strings.Fields(rest)[0]) {
			if action == "quit" && ctx.Err() != nil {
				break
			}
			if action == "wait" && ctx.Err() != nil {
				emit("told", nil)
				return ctx.Err()
			}
			time.Sleep(ms(100))
		}
	case action == "crash":
		os.Exit(1)
	case action == "fail":
		return errors.New("no luck")
	case action == "panic":
		panic("no luck")
	case action == "postpone":
		if _, isSecond := postponed.LoadOrStore(job.ID, true); !isSecond {
			return broky.Postpone(ms(50))
		}
	case action == "nack" && job.Attempt == 1:
		return broky.RetryAfter(ms(50), nil)
	case action == "overdue" && job.Attempt == 1:
		return broky.RetryAfter(ms(-1), nil)
	case action == "backoff" && job.Attempt == 1:
		return errors.New("no luck")
	case action == "bury":
		return broky.DeadLetter(errors.New("no luck"))
	}
	emit("done", payload)
	return nil
}

func exists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

func describe(err error) map[string]any {
	var e *broky.Error
	if !errors.As(err, &e) {
		return map[string]any{"code": "", "reason": err.Error()}
	}
	return map[string]any{"code": e.Code, "cause": e.Cause, "reason": e.Reason, "retry": e.Retry, "unknown": e.Unknown}
}

func ms(count int) time.Duration {
	return time.Duration(count) * time.Millisecond
}

// A text of the check has one character for each byte.
func bytes(text string) (result []byte) {
	for _, character := range text {
		result = append(result, byte(character))
	}
	return result
}

func text(bytes []byte) string {
	characters := make([]rune, len(bytes))
	for index, it := range bytes {
		characters[index] = rune(it)
	}
	return string(characters)
}
