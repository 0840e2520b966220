package broky

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"
)

const bodyBytesMax = 4 << 20

var plainKey = regexp.MustCompile(`^\w[\w.:-]{0,255}$`)

// An Outcome is the result of pushing one message.
type Outcome struct {
	// Err is nil for a committed message. Test that before you return it: as an error, a nil pointer is not nil.
	Err *Error
	// Duplicate tells that an earlier attempt has stored the message. VBucket and Offset can then be zero.
	Duplicate bool
	VBucket   int
	Offset    uint64
}

// Push pushes a message, and waits for its commit. Calls that overlap share a request, and have no order.
func (c *Client) Push(ctx context.Context, message Message) (Outcome, error) {
	deadline := c.deadline()
	var outcome Outcome
	alone := func() error {
		outcomes, err := c.pushMany(ctx, []Message{message}, deadline)
		if len(outcomes) > 0 {
			outcome = outcomes[0]
		}
		return err
	}
	// A joined request is repeated after one of its callers has left. A cancelled value could then replace a later one.
	if c.isTraced.Load() || len(message.Payload) > lineBytesMax || message.Retain {
		err := alone()
		return outcome, err
	}
	result, err := c.joiner.join(ctx, joinedCall{
		lane:  "push",
		line:  func() []byte { return lineOf(message, "") },
		alone: alone,
		together: func(ctx context.Context, callers []*caller) {
			c.sendJoined(ctx, request{path: "push", query: query{}, deadline: deadline}, callers)
		},
	})
	if result != nil {
		outcome = result.asOutcome()
		outcome.Err, _ = err.(*Error)
	}
	return outcome, err
}

// PushMany pushes messages in their order, in one request. That request has at most 4 MiB, or about 3 MiB of payloads.
//
// When some messages fail, PushMany returns an error together with the outcome of each message. The outcomes are nil
// when no node has reported any.
func (c *Client) PushMany(ctx context.Context, messages []Message) ([]Outcome, error) {
	if len(messages) == 0 {
		return nil, nil
	}
	return c.pushMany(ctx, messages, c.deadline())
}

func (c *Client) pushMany(ctx context.Context, messages []Message, deadline time.Time) ([]Outcome, error) {
	r, err := pushOf(messages)
	if err != nil {
		return nil, err
	}
	var merged []jsonOutcome
	var outcomes []Outcome
	r.accept = func(a answer) (failure *Error) {
		if merged, failure = mergeOutcomes(merged, a, len(messages)); failure != nil {
			return failure
		}
		outcomes = make([]Outcome, len(merged))
		for index, it := range merged {
			outcomes[index] = it.asOutcome()
		}
		return decisiveFailure(outcomes)
	}
	err = c.asProducer(ctx, deadline, len(messages), func(p *producer) error {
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

func (o jsonOutcome) asOutcome() Outcome {
	outcome := Outcome{Duplicate: o.Duplicate, VBucket: o.VBucket, Offset: o.Offset}
	if !o.isStored() {
		outcome.Err = o.asError()
	}
	return outcome
}

// pushOf sends a single large message as the body itself, which needs no encoding. A proxy could change an unusual key
// in the URL, or refuse long headers there. So such a message goes this way only when its JSON is too large for a request.
func pushOf(messages []Message) (request, error) {
	m := messages[0]
	canBeBody := len(messages) == 1 && len(m.Payload) > lineBytesMax && len(m.Payload) <= bodyBytesMax
	if !canBeBody || len(m.Headers) > 0 || m.Partition != "" || !plainKey.MatchString(m.Key) {
		body, err := encodeMessages(messages)
		if !canBeBody || len(body) <= bodyBytesMax {
			return request{path: "push", query: query{}, body: body}, err
		}
	}
	q := query{}.set("partition", m.Partition).set("retain", m.Retain).set("ttl_ms", m.TTL).set("priority", m.Priority)
	q.set("delay_ms", max(m.Delay, 0)).set("due_ms", m.Due)
	q.set("if_absent", m.IfAbsent).set("announce_expiry", m.AnnounceExpiry).set("evictable", m.Evictable)
	if m.IfOffset != nil {
		q.set("if_offset", strconv.FormatUint(*m.IfOffset, 10))
	}
	err := q.addHeaders(m.Headers)
	// The transport can still read the body of an abandoned attempt when the caller reuses its buffer.
	return request{path: "push/" + url.PathEscape(m.Key), query: q, body: slices.Clone(m.Payload)}, err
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
func (c *Client) asProducer(ctx context.Context, deadline time.Time, count int, send func(*producer) error) error {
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
	err := send(&p)
	// The timeout of a write matches context.DeadlineExceeded, whatever the last attempt has met.
	if failure, ok := err.(*Error); ok && failure.Retry && !time.Now().Before(deadline) {
		failure.err = errors.Join(failure.err, context.DeadlineExceeded)
	}
	return err
}
