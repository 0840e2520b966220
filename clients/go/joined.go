package broky

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"time"
)

// jsonOutcome is the outcome of a message or a job in the HTTP API.
type jsonOutcome struct {
	refusal
	Duplicate bool   `json:"duplicate"`
	VBucket   int    `json:"vbucket"`
	Offset    uint64 `json:"offset,string"`
	ID        string `json:"id"`
}

func (o jsonOutcome) isStored() bool {
	return o.Outcome == "committed" || o.Outcome == "added" || o.Outcome == "ignored"
}

// invitesRetry is false for a full queue, which fails its caller at once.
func (o jsonOutcome) invitesRetry() bool {
	return !o.isStored() && o.Retry && o.Code != CodeBacklogFull
}

// mergeOutcomes adds the outcomes of an answer to those of the earlier attempts, which can be nil.
// A retry can lack the offset or the first reason.
func mergeOutcomes(earlier []jsonOutcome, a answer, count int) ([]jsonOutcome, *Error) {
	latest := make([]jsonOutcome, 0, count)
	body := a.body
	if count == 1 && len(body) > 0 && body[0] == '{' {
		body = slices.Concat([]byte("["), body, []byte("]"))
	}
	if json.Unmarshal(body, &latest) != nil || len(latest) != count || latest[0].Outcome == "" {
		return earlier, a.failure()
	}
	for index, it := range earlier {
		if it.isStored() || !it.Retry && !latest[index].isStored() {
			latest[index] = it
		}
	}
	return latest, nil
}

// A joinedWrite has the outcomes of the callers in one request of pushes or jobs, over all its attempts.
//
// Each caller gets the outcome that it would get alone. When a neighbour has made a message fail, that message gets a
// request of its own. But a message that may be stored must keep its numbers, so the whole request is repeated for it.
type joinedWrite struct {
	callers     []*caller
	outcomes    []jsonOutcome
	mayBeStored []bool
}

// sendJoined sends the request with the lines of these callers.
func (c *Client) sendJoined(ctx context.Context, r request, callers []*caller) {
	w := joinedWrite{callers: callers, mayBeStored: make([]bool, len(callers))}
	r.body = joinedBody(callers)
	r.accept = w.accept
	err := c.asProducer(ctx, r.deadline, len(callers), func(p *producer) error {
		r.query = p.numbers(r.query).set("untraced", true)
		err := c.do(ctx, r)
		// A vbucket would hold later messages back, and wait for the retry of the rejected ones.
		if r.path == "push" && (err != nil || slices.ContainsFunc(w.outcomes, func(it jsonOutcome) bool { return !it.isStored() })) {
			p.id = 0
		}
		return err
	})
	if Is(err, "TRACED") {
		c.isTraced.Store(true)
	}
	failure, _ := err.(*Error)
	w.end(failure)
}

// accept answers the callers whose messages are stored. After a failure, the request is repeated.
func (w *joinedWrite) accept(a answer) (failure *Error) {
	if w.outcomes, failure = mergeOutcomes(w.outcomes, a, len(w.callers)); failure != nil {
		return failure
	}
	for index, it := range w.outcomes {
		w.mayBeStored[index] = w.mayBeStored[index] || a.followsUnknown || it.Outcome == "unknown"
		if it.isStored() {
			w.callers[index].answer(reply{result: it})
		} else if w.mayBeStored[index] && it.invitesRetry() {
			failure = it.asError()
			// Only a lost answer makes all messages unknown.
			failure.Unknown = false
		}
	}
	return failure
}

// end answers the other callers. The failure is that of the whole request, and can be nil.
func (w *joinedWrite) end(failure *Error) {
	for index, c := range w.callers {
		var r reply
		if w.outcomes != nil {
			r = reply{result: w.outcomes[index], err: w.outcomes[index].asError(), isAlone: w.outcomes[index].invitesRetry()}
		} else {
			own := *failure
			r.err = &own
		}
		r.err.Unknown = w.mayBeStored[index]
		if failure != nil {
			r.err.Unknown = r.err.Unknown || failure.Unknown
			r.err.err = failure.err
			r.isAlone = !failure.Retry
		}
		r.isAlone = r.isAlone && !r.err.Unknown
		c.answer(r)
	}
}

// settle reports the result of a job. Acknowledgements that overlap share a request.
func (c *Client) settle(ctx context.Context, queue, verb string, q query) error {
	r := request{path: pathOf(queue, verb), query: q}
	alone := func() error { return c.do(ctx, r) }
	if verb != "ack" {
		return alone()
	}
	member := append(q["member"], "")[0]
	_, err := c.joiner.join(ctx, joinedCall{
		lane:  r.path + "?" + member,
		alone: alone,
		// The jobs of one take often end together.
		expectsOthers: true,
		line: func() []byte {
			line, _ := json.Marshal(q["receipt"][0])
			return line
		},
		together: func(ctx context.Context, callers []*caller) {
			c.acknowledge(ctx, request{path: r.path, query: query{}.set("member", member)}, callers)
		},
	})
	return err
}

func (c *Client) acknowledge(ctx context.Context, r request, callers []*caller) {
	var result struct {
		Stale []json.RawMessage `json:"stale"`
	}
	r.body = joinedBody(callers)
	r.accept = func(a answer) *Error {
		result.Stale = nil
		if json.Unmarshal(a.body, &result) == nil && a.status == http.StatusOK {
			return nil
		}
		return a.failure()
	}
	failure, _ := c.do(ctx, r).(*Error)
	for _, it := range callers {
		isStale := slices.ContainsFunc(result.Stale, func(receipt json.RawMessage) bool { return slices.Equal(receipt, it.line) })
		switch {
		case failure == nil:
			it.answer(reply{})
		case failure.Retry || isStale:
			own := *failure
			it.answer(reply{err: &own})
		default:
			// An acknowledgement is safe to repeat, and one receipt of an earlier cluster makes the node refuse all of them.
			it.answer(reply{isAlone: result.Stale == nil})
		}
	}
}

// deadline is the end of the retries of a call that begins now.
func (c *Client) deadline() time.Time {
	return time.Now().Add(c.timeout)
}
