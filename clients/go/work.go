package broky

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync"
	"time"
)

// delayMax is the longest delay that a node takes in a settlement: 49 days.
const delayMax = (1<<32 - 1) * time.Millisecond

const (
	pollWait      = 2 * time.Second // short, because a stopping worker waits for its poll, and a frozen node never ends one
	extendMax     = 5 * time.Second // an update of the group can shorten its ack deadline
	oldDeadlineMs = 3000            // a guess, for a node that does not name the ack deadline
	takeMax       = 10_000
	errorBytesMax = 256 // a queue keeps no more of a job's error
)

// A Job is a message that one worker runs.
type Job struct {
	Message
	ID string
	// Attempt is the number of deliveries, with this one and without postponed ones.
	Attempt int
	Name    string

	receipt string
}

// A Handler runs a job. When it returns nil, the job is done. After an error or a panic, the job is retried.
// [RetryAfter], [Postpone] and [DeadLetter] make errors with another effect.
//
// The context ends when the worker has lost the job, so that another worker can run it. A stop does not end it.
type Handler func(ctx context.Context, job *Job) error

// WorkOptions configure [Client.Work].
type WorkOptions struct {
	// Concurrency is the most jobs that run at the same time. Default: 1.
	Concurrency int
	// Create creates a missing queue with the options in Queue, also after the cluster has lost it.
	Create bool
	Queue  QueueOptions
	// OnError learns that a handler or a request has failed, while the worker continues. The job can be nil. Several
	// goroutines can call it at the same time. Default: log/slog.
	OnError func(err error, job *Job)
	// OnGap learns that the group has lost jobs. Default: log/slog.
	OnGap func(Gap)
}

// A PanicError is the panic of a handler.
type PanicError struct {
	Value any
	Stack []byte
}

func (e *PanicError) Error() string {
	return fmt.Sprintf("panic: %v\n\n%s", e.Value, e.Stack)
}

// RetryAfter makes a handler's job fail, and sets the wait before its retry.
func RetryAfter(delay time.Duration, err error) error {
	// Without a delay, the queue would use its backoff.
	return &verdict{verb: "nack", delay: max(delay, time.Millisecond), err: err}
}

// Postpone makes a handler's job run again after the delay. That uses no attempt.
func Postpone(delay time.Duration) error {
	return &verdict{verb: "postpone", delay: max(delay, 0)}
}

// DeadLetter makes a handler's job a dead letter at once.
func DeadLetter(err error) error {
	return &verdict{verb: "dead-letter", err: err}
}

// verdictOf returns the verdict for the result of a handler.
func verdictOf(result error) *verdict {
	settlement := &verdict{verb: "ack"}
	if result != nil && !errors.As(result, &settlement) {
		return &verdict{verb: "nack", err: result}
	}
	return settlement
}

// A verdict says how to settle a job.
type verdict struct {
	verb  string
	delay time.Duration
	err   error
}

func (v *verdict) Error() string {
	if v.err == nil {
		return v.verb
	}
	return v.err.Error()
}

func (v *verdict) Unwrap() error {
	return v.err
}

// Work runs the handler for each job of a queue or group, and extends the job's deadline meanwhile. It waits for a
// cluster that is down.
//
// When the context ends, Work takes no more jobs, finishes the running ones, and returns nil. When a retry cannot help,
// such as for a missing queue, it also finishes them, and returns the error.
func (c *Client) Work(ctx context.Context, queue string, handler Handler, options WorkOptions) error {
	if handler == nil || options.Concurrency < 0 {
		return malformed("Work needs a handler, and a Concurrency that is not negative")
	}
	if options.OnError == nil {
		options.OnError = func(err error, job *Job) {
			if job == nil {
				slog.Error("broky: a worker cannot take jobs", "queue", queue, "error", err)
			} else {
				slog.Error("broky: a job has failed", "queue", queue, "job", job.ID, "error", err)
			}
		}
	}
	if options.OnGap == nil {
		options.OnGap = func(gap Gap) { slog.Error("broky: jobs are lost", "queue", queue, "ranges", gap.Ranges) }
	}
	w := &worker{WorkOptions: options, client: c, queue: queue, handler: handler}
	w.places = make(chan struct{}, max(options.Concurrency, 1))
	defer w.running.Wait()
	return w.run(ctx)
}

type worker struct {
	WorkOptions
	client  *Client
	queue   string
	handler Handler
	places  chan struct{} // one element for each running job; only run adds any
	running sync.WaitGroup
}

func (w *worker) run(ctx context.Context) error {
	mustCreate := w.Create
	for w.awaitPlace(ctx) {
		var err error
		if mustCreate {
			err = w.client.CreateQueue(ctx, w.queue, w.Queue)
			mustCreate = err != nil
		} else {
			err = w.take(ctx)
		}
		if err == nil || ctx.Err() != nil {
			continue
		}
		if w.Create && Is(err, CauseNoSuchGroup) {
			mustCreate = true
		} else if !isRetryable(err) {
			return err
		}
		w.OnError(err, nil)
		sleep(ctx, pauseMin)
	}
	return nil
}

// awaitPlace waits until a further job may run. It returns false when the context has ended.
func (w *worker) awaitPlace(ctx context.Context) bool {
	select {
	case w.places <- struct{}{}:
		<-w.places
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func (w *worker) take(ctx context.Context) error {
	var taken struct {
		Jobs []struct {
			jsonMessage
			ID      string `json:"id"`
			Attempt int    `json:"attempt"`
			Name    string `json:"name"`
			Receipt string `json:"receipt"`
		} `json:"jobs"`
		Gaps          []Range `json:"gaps"`
		AckDeadlineMs int64   `json:"ack_deadline_ms"`
	}
	q := query{}.set("max", min(cap(w.places)-len(w.places), takeMax)).set("wait_ms", pollWait)
	// An interrupted poll could lose an answer on its way, whose jobs would then wait for their deadline.
	poll := request{path: pathOf(w.queue, "take"), query: q, wait: pollWait, outlivesContext: true, accept: into(&taken)}
	if err := w.client.do(ctx, poll); err != nil {
		return err
	}
	deadline := time.Duration(cmp.Or(taken.AckDeadlineMs, oldDeadlineMs)) * time.Millisecond
	for _, it := range taken.Jobs {
		job := &Job{Message: it.message(), ID: it.ID, Attempt: it.Attempt, Name: it.Name, receipt: it.Receipt}
		w.places <- struct{}{}
		w.running.Add(1)
		go func() {
			defer w.running.Done()
			defer func() { <-w.places }()
			w.runJob(ctx, job, min(deadline/3, extendMax))
		}()
	}
	if len(taken.Gaps) > 0 {
		w.OnGap(Gap{Reason: "UNSPECIFIED", Ranges: taken.Gaps})
	}
	return nil
}

func (w *worker) runJob(stop context.Context, job *Job, extendEvery time.Duration) {
	ctx := context.WithoutCancel(stop)
	settlement := &verdict{verb: "postpone"}
	isLost := false
	if stop.Err() == nil {
		isLost, settlement = w.handle(ctx, job, extendEvery)
	}
	q := query{}.set("receipt", job.receipt).set("delay_ms", min(settlement.delay, delayMax))
	if settlement.err != nil {
		// Unlike a call of Error, Sprint survives a nil pointer.
		text := fmt.Sprint(settlement.err)
		q.set("error", text[:min(len(text), errorBytesMax)])
	}
	err := w.client.do(ctx, request{path: pathOf(w.queue, settlement.verb), query: q})
	if settlement.err != nil {
		w.OnError(settlement.err, job)
	}
	if err != nil && !isLost {
		w.OnError(err, job)
	}
}

// handle runs the handler, and extends the job's deadline until the handler ends, or a node refuses that.
func (w *worker) handle(ctx context.Context, job *Job, extendEvery time.Duration) (isLost bool, result *verdict) {
	ofHandler, lose := context.WithCancelCause(ctx)
	defer lose(nil)
	running, end := context.WithCancel(ctx)
	go func() {
		defer end()
		defer func() {
			if value := recover(); value != nil {
				result = verdictOf(&PanicError{Value: value, Stack: debug.Stack()})
			}
		}()
		result = verdictOf(errors.New("the handler has called runtime.Goexit"))
		// verdictOf calls methods of the handler's error, and those of a nil pointer can panic.
		result = verdictOf(w.handler(ofHandler, job))
	}()
	for !isLost && sleep(running, extendEvery) {
		err := w.client.do(running, request{path: pathOf(w.queue, "extend"), query: query{}.set("receipt", job.receipt)})
		if err == nil || running.Err() != nil {
			continue
		}
		if isLost = !isRetryable(err); isLost {
			lose(err)
		}
		w.OnError(err, job)
	}
	<-running.Done()
	return isLost, result
}
