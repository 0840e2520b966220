package broky

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// delayMax is the longest delay that a node takes in a settlement: 49 days.
const delayMax = (1<<32 - 1) * time.Millisecond

const (
	pollWait      = 2 * time.Second // short, because a stopping worker waits for its poll, and a frozen node never ends one
	takeMax       = 10_000          // also the most receipts in a request
	overdueMax    = 100             // handlers that ignore the time limit, beyond the worker's concurrency
	errorBytesMax = 256             // a queue keeps no more of a job's error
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
// The context ends when the worker has lost the job, or at the queue's time limit. [context.Cause] tells which. A handler
// that gives up must return an error, because nil reports a success. A stop does not end the context.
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
	// Name names the worker in lists and in dead letters. Default: the client's name, as "program[pid]@host".
	Name string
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
	text  string // the error for the queue; default: the text of err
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
				slog.Error("broky: a worker cannot take or keep jobs", "queue", queue, "error", err)
			} else {
				slog.Error("broky: a job has failed", "queue", queue, "job", job.ID, "error", err)
			}
		}
	}
	if options.OnGap == nil {
		options.OnGap = func(gap Gap) { slog.Error("broky: jobs are lost", "queue", queue, "ranges", gap.Ranges) }
	}
	options.Concurrency = max(options.Concurrency, 1)
	w := &worker{WorkOptions: options, client: c, queue: queue, handler: handler, sequence: 1, freed: newAlarm()}
	w.membership = newMembership(ctx, c, queue, options.Name, w.noteJoin)
	defer w.membership.leave()
	w.leases = keepLeases(ctx, c, queue, w.membership, w.report)
	w.membership.leases = w.leases
	defer w.leases.close()
	defer w.running.Wait()
	defer w.isEnding.Store(true)
	return w.run(ctx)
}

type worker struct {
	WorkOptions
	client     *Client
	queue      string
	handler    Handler
	membership *membership
	leases     *leases
	sequence   uint64       // a take with the same number gets the same jobs, so a lost answer costs nothing
	busy       atomic.Int64 // unsettled jobs; only run adds any
	handled    atomic.Int64 // all jobs so far whose handlers have ended
	settled    atomic.Int64 // those of them whose places are free again
	slow       int64        // the settlements for which a take has waited in vain; only run uses this
	overdue    atomic.Int64 // handlers that still run after their time limit
	freed      alarm        // rings when busy or overdue falls
	isEnding   atomic.Bool
	running    sync.WaitGroup
}

func (w *worker) run(ctx context.Context) error {
	mustCreate := w.Create
	for w.awaitPlace(ctx) {
		var err error
		if mustCreate {
			creation := creationOf(w.queue, w.Queue)
			creation.onOutage = w.report
			err = w.client.do(ctx, creation)
			mustCreate = err != nil
		} else {
			w.membership.begin(ctx, w.report)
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
		w.report(err)
		sleep(ctx, pauseMin)
	}
	return nil
}

// awaitPlace waits until a further job may run. It returns false when the context has ended.
func (w *worker) awaitPlace(ctx context.Context) bool {
	for ctx.Err() == nil {
		if overdue := int(w.overdue.Load()); overdue-overdueMax >= w.Concurrency {
			reason := fmt.Sprint(overdue, " handlers ignore their time limit, so the worker takes no jobs until one ends: restart it")
			w.report(&Error{Code: CodeHandlersStuck, Reason: reason})
		} else if int(w.busy.Load()) < w.Concurrency {
			w.awaitSettlements(ctx)
			return ctx.Err() == nil
		}
		w.freed.wait(ctx, timeoutDefault)
	}
	return false
}

// awaitSettlements waits briefly for the places of the jobs that are being settled, because a take costs far more than a job.
func (w *worker) awaitSettlements(ctx context.Context) {
	until := time.Now().Add(joinWait)
	handled := w.handled.Load()
	w.slow = min(w.slow, max(handled-w.settled.Load(), 0))
	for w.settled.Load()+w.slow < handled {
		if left := time.Until(until); left <= 0 || !w.freed.wait(ctx, left) {
			w.slow = max(handled-w.settled.Load(), 0)
		}
	}
}

func (w *worker) report(err error) {
	w.OnError(err, nil)
}

func (w *worker) noteJoin(ackDeadline time.Duration) {
	w.leases.setDeadline(ackDeadline)
	// That tells a new coordinator whose jobs they are.
	w.leases.due.ring()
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
		TimeLimitMs   int64   `json:"time_limit_ms"`
	}
	wait := w.membership.hurried(pollWait)
	q := query{}.set("max", min(w.Concurrency-int(w.busy.Load()), takeMax)).set("wait_ms", wait)
	// An interrupted poll could lose an answer on its way, whose jobs would then wait for the end of the worker.
	poll := request{path: pathOf(w.queue, "take"), query: q, wait: wait, outlivesContext: true, isTake: true, accept: into(&taken)}
	poll.onOutage = w.report
	member := w.membership.member()
	if member != "" {
		q.set("member", member).set("name", w.membership.name).set("sequence", w.sequence)
		q.set("confirm_gaps", w.membership.confirmsGaps.Load())
		poll.onHead = func() { w.leases.arriving.Store(w.sequence) }
		defer w.leases.arriving.Store(0)
	}
	if err := w.client.do(ctx, poll); err != nil {
		return err
	}
	if len(taken.Jobs) > 0 {
		w.leases.setDeadline(time.Duration(taken.AckDeadlineMs) * time.Millisecond)
	}
	if member != "" && len(taken.Jobs)+len(taken.Gaps) > 0 {
		w.sequence++
	}
	limit := time.Duration(taken.TimeLimitMs) * time.Millisecond
	for _, it := range taken.Jobs {
		job := &Job{Message: it.message(), ID: it.ID, Attempt: it.Attempt, Name: it.Name, receipt: it.Receipt}
		w.busy.Add(1)
		w.running.Add(1)
		go func() {
			defer w.running.Done()
			defer w.freed.ring()
			defer w.settled.Add(1)
			defer w.busy.Add(-1)
			w.runJob(ctx, job, limit)
		}()
	}
	if len(taken.Gaps) > 0 {
		w.OnGap(Gap{Reason: "UNSPECIFIED", Ranges: taken.Gaps})
	}
	return nil
}

func (w *worker) runJob(stop context.Context, job *Job, limit time.Duration) {
	ctx := context.WithoutCancel(stop)
	lost := w.leases.hold(job.receipt)
	defer w.leases.release(job.receipt)
	settlement := &verdict{verb: "postpone"}
	isLost := false
	var hasWatched atomic.Bool
	if stop.Err() == nil {
		isLost, settlement = w.handle(ctx, job, limit, lost, &hasWatched)
	}
	w.handled.Add(1)
	q := query{}.set("receipt", job.receipt).set("delay_ms", min(settlement.delay, delayMax))
	// A handler that knows of the loss may have returned early. Without the identity, its ack ends no other run.
	if !isLost || !hasWatched.Load() {
		q.set("member", w.membership.member())
	}
	if settlement.err != nil {
		// Unlike a call of Error, Sprint survives a nil pointer.
		text := cmp.Or(settlement.text, fmt.Sprint(settlement.err))
		q.set("error", text[:min(len(text), errorBytesMax)])
		// The report must not delay the settlement.
		defer w.OnError(settlement.err, job)
	}
	// The retries outlast an outage, so that a finished job does not run again.
	for {
		err := w.client.settle(ctx, w.queue, settlement.verb, q)
		if err != nil && !isLost {
			w.OnError(err, job)
		}
		if !isRetryable(err) || Is(err, CodeBacklogFull) || w.isEnding.Load() {
			return
		}
		time.Sleep(hurry)
	}
}

// handle runs the handler until it ends or exceeds the limit. A limit of zero is none.
func (w *worker) handle(ctx context.Context, job *Job, limit time.Duration, lost <-chan error, hasWatched *atomic.Bool) (isLost bool, result *verdict) {
	ctx, interrupt := context.WithCancelCause(ctx)
	defer interrupt(nil)
	var exceeded <-chan time.Time
	if limit > 0 {
		timer := time.NewTimer(limit)
		defer timer.Stop()
		exceeded = timer.C
	}
	ended := make(chan *verdict, 1)
	go w.call(watchedContext{ctx, hasWatched}, job, ended)
	for {
		select {
		case result = <-ended:
			return isLost, result
		case err := <-lost:
			isLost = true
			interrupt(err)
			w.OnError(err, job)
		case <-exceeded:
			if len(ended) > 0 {
				continue
			}
			err := timeLimitError(limit)
			interrupt(err)
			w.overdue.Add(1)
			go func() {
				<-ended
				w.overdue.Add(-1)
				w.freed.ring()
			}()
			return isLost, &verdict{verb: "nack", err: err, text: err.Reason}
		}
	}
}

// A watchedContext notes whether its handler can have noticed its end.
type watchedContext struct {
	context.Context
	hasWatched *atomic.Bool
}

func (c watchedContext) Done() <-chan struct{} {
	c.hasWatched.Store(true)
	return c.Context.Done()
}

func (c watchedContext) Err() error {
	c.hasWatched.Store(true)
	return c.Context.Err()
}

// call sends one verdict, however the handler ends.
func (w *worker) call(ctx context.Context, job *Job, ended chan<- *verdict) {
	result := verdictOf(errors.New("the handler has called runtime.Goexit"))
	defer func() {
		if value := recover(); value != nil {
			result = verdictOf(&PanicError{Value: value, Stack: debug.Stack()})
		}
		ended <- result
	}()
	// verdictOf calls methods of the handler's error, and those of a nil pointer can panic.
	result = verdictOf(w.handler(ctx, job))
}

// timeLimitError has the same words as the group's own error.
func timeLimitError(limit time.Duration) *Error {
	text := limit.String()
	if limit >= time.Minute {
		text = strconv.FormatFloat(limit.Seconds(), 'f', -1, 64) + "s"
	}
	return &Error{Code: CodeTimeLimit, Reason: "the run has exceeded its time limit of " + text, err: context.DeadlineExceeded}
}
