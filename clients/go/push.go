package broky

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"time"
)

const bodyBytesMax = 4 << 20

// An Outcome is the result of pushing one message.
type Outcome struct {
	// Err is nil for a committed message. Test that before you return it: as an error, a nil pointer is not nil.
	Err *Error
	// Duplicate tells that an earlier attempt has stored the message. VBucket and Offset can then be zero.
	Duplicate bool
	VBucket   int
	Offset    uint64
}

// Push pushes a message, and waits for its commit. Calls that overlap have no order.
func (c *Client) Push(ctx context.Context, message Message) (Outcome, error) {
	outcomes, err := c.PushMany(ctx, []Message{message})
	if len(outcomes) == 0 {
		return Outcome{}, err
	}
	return outcomes[0], err
}

// PushMany pushes messages in their order, in one request. That request has at most 4 MiB, or about 3 MiB of payloads.
//
// When some messages fail, PushMany returns an error together with the outcome of each message. The outcomes are nil
// when no node has reported any.
func (c *Client) PushMany(ctx context.Context, messages []Message) ([]Outcome, error) {
	if len(messages) == 0 {
		return nil, nil
	}
	r, err := pushOf(messages)
	if err != nil {
		return nil, err
	}
	var outcomes []Outcome
	r.accept = func(a answer) *Error {
		var latest []struct {
			refusal
			Duplicate bool   `json:"duplicate"`
			VBucket   int    `json:"vbucket"`
			Offset    uint64 `json:"offset,string"`
		}
		body := a.body
		if r.path != "push" {
			body = slices.Concat([]byte("["), body, []byte("]"))
		}
		if json.Unmarshal(body, &latest) != nil || len(latest) != len(messages) || latest[0].Outcome == "" {
			return a.failure()
		}
		for index, it := range latest {
			outcome := Outcome{Duplicate: it.Duplicate, VBucket: it.VBucket, Offset: it.Offset}
			if it.Outcome != "committed" {
				outcome.Err = it.asError()
			}
			if index == len(outcomes) {
				outcomes = append(outcomes, outcome)
			}
			outcomes[index] = firmer(outcomes[index], outcome)
		}
		return decisiveFailure(outcomes)
	}
	err = c.asProducer(ctx, len(messages), func(p *producer, deadline time.Time) error {
		r.query = p.numbers(r.query)
		r.deadline = deadline
		err := c.do(ctx, r)
		// A vbucket would hold later messages back, and wait for the retry of the rejected ones.
		if err != nil && (len(messages) > 1 || !Is(err, CauseConditionFailed)) {
			p.id = 0
		}
		return err
	})
	if failure, ok := err.(*Error); ok && failure.Unknown {
		for _, outcome := range outcomes {
			if outcome.Err != nil {
				outcome.Err.Unknown = true
			}
		}
	}
	return outcomes, err
}

// pushOf sends a single message as the body itself, when its JSON is too large for a request.
func pushOf(messages []Message) (request, error) {
	body, err := encodeMessages(messages)
	m := messages[0]
	if len(body) <= bodyBytesMax || len(messages) > 1 || len(m.Payload) > bodyBytesMax {
		return request{path: "push", query: query{}, body: body}, err
	}
	q := query{}.set("partition", m.Partition).set("retain", m.Retain).set("ttl_ms", m.TTL).set("priority", m.Priority)
	q.set("delay_ms", max(m.Delay, 0)).set("due_ms", m.Due)
	q.set("if_absent", m.IfAbsent).set("announce_expiry", m.AnnounceExpiry).set("evictable", m.Evictable)
	if m.IfOffset != nil {
		q.set("if_offset", strconv.FormatUint(*m.IfOffset, 10))
	}
	err = q.addHeaders(m.Headers)
	return request{path: "push/" + url.PathEscape(m.Key), query: q, body: m.Payload}, err
}

// firmer returns the outcome to report, of two for one message. A retry can lack the offset or the first reason.
func firmer(earlier, later Outcome) Outcome {
	if earlier.Err != nil && (earlier.Err.Retry || later.Err == nil) {
		return later
	}
	return earlier
}

// decisiveFailure returns the failure that decides about a retry, or nil when all messages are committed.
func decisiveFailure(outcomes []Outcome) *Error {
	has := func(test func(*Error) bool) int {
		return slices.IndexFunc(outcomes, func(it Outcome) bool { return it.Err != nil && test(it.Err) })
	}
	for _, test := range []func(*Error) bool{
		func(e *Error) bool { return e.Code == CodeBacklogFull },
		func(e *Error) bool { return e.Retry },
		func(*Error) bool { return true },
	} {
		if index := has(test); index >= 0 {
			failure := *outcomes[index].Err
			failure.Unknown = has(func(e *Error) bool { return e.Unknown }) >= 0
			return &failure
		}
	}
	return nil
}

// A producer has one request at a time. A node recognises a repeated request by the id and the sequence.
type producer struct {
	id       uint64 // zero: the next request draws a new one
	sequence uint64
}

func (p *producer) numbers(q query) query {
	return q.set("producer", p.id).set("sequence", p.sequence)
}

type producers struct {
	places chan struct{} // one element for each busy producer
	mutex  sync.Mutex
	idle   []producer // a stack, so that a light load uses few producers
}

// asProducer lends a producer with count sequences to one request. The wait for it counts towards the timeout.
func (c *Client) asProducer(ctx context.Context, count int, send func(p *producer, deadline time.Time) error) error {
	deadline := time.Now().Add(c.timeout)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	pool := &c.producers
	select {
	case pool.places <- struct{}{}:
	case <-ctx.Done():
		return interrupted(ctx)
	}
	var p producer
	pool.mutex.Lock()
	if last := len(pool.idle) - 1; last >= 0 {
		p, pool.idle = pool.idle[last], pool.idle[:last]
	}
	pool.mutex.Unlock()
	if p.id == 0 {
		p = producer{id: rand.Uint64() | 1, sequence: 1}
	}
	defer func() {
		p.sequence += uint64(count)
		pool.mutex.Lock()
		pool.idle = append(pool.idle, p)
		pool.mutex.Unlock()
		<-pool.places
	}()
	err := send(&p, deadline)
	// The timeout of a write matches context.DeadlineExceeded, whatever the last attempt has met.
	if failure, ok := err.(*Error); ok && failure.Retry && !time.Now().Before(deadline) {
		failure.err = errors.Join(failure.err, context.DeadlineExceeded)
	}
	return err
}
