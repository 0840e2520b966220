package broky

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"time"
)

const (
	joinWait       = 5 * time.Millisecond // a slower request, such as one at a frozen node, holds no further calls back
	joinedMax      = 32                   // for two minutes, a queue keeps the outcomes of each producer's latest request in its backlog
	joinedBytesMax = 128 << 10
	lineBytesMax   = 16 << 10
)

// A joiner joins calls that overlap into one request, because a request costs far more than a small message.
//
// The calls of one kind share a lane. While the lane's latest request is under way, further calls collect for the next
// one. A lone call sends its own request, and waits for no timer.
type joiner struct {
	mutex sync.Mutex
	lanes map[string]*lane
}

// A joinedCall can share a request.
type joinedCall struct {
	lane string
	// line encodes the call as an element of a JSON array. After nil, the call stays alone.
	line func() []byte
	// expectsOthers lets the goroutines that are ready add their calls first. Such a call must have a short line.
	expectsOthers bool
	// alone sends the call's own request.
	alone func() error
	// together sends a joined request, and answers each caller. Its context ends when all callers have left.
	together func(context.Context, []*caller)
}

type lane struct {
	name      string
	waiting   []*caller
	bytes     int
	requests  int
	overdueAt time.Time // of the latest request
	timer     *time.Timer
}

type caller struct {
	ctx      context.Context
	line     []byte
	together func(context.Context, []*caller)
	answered chan reply
	// The joiner's mutex guards these. A caller that has a turn must send its own request, and then end the turn.
	request *joinedRequest
	turn    func()
}

// A reply ends a caller's wait.
type reply struct {
	result  jsonOutcome
	err     *Error
	isAlone bool // the call must send its own request
}

type joinedRequest struct {
	callers int // that have not left
	cancel  context.CancelCauseFunc
}

// answer ignores each reply after the first one. Only the goroutine of the request calls it.
func (c *caller) answer(r reply) {
	if c.line != nil {
		c.line = nil
		c.answered <- r
	}
}

// join makes a call. The result is nil when the call has sent its own request, or has no outcome.
func (j *joiner) join(ctx context.Context, call joinedCall) (*jsonOutcome, error) {
	if ctx.Err() != nil {
		return nil, interrupted(ctx)
	}
	endTurn := j.takeIdleLane(call.lane)
	if endTurn != nil && (!call.expectsOthers || !j.awaitOthers(call.lane)) {
		defer endTurn()
		return nil, call.alone()
	}
	c := &caller{ctx: ctx, line: call.line(), together: call.together, answered: make(chan reply, 1)}
	if c.line == nil || len(c.line) > lineBytesMax {
		return nil, call.alone()
	}
	l := j.add(call.lane, c)
	if endTurn != nil {
		endTurn()
	}
	select {
	case r := <-c.answered:
		if r.isAlone {
			if c.turn != nil {
				defer c.turn()
			}
			return nil, call.alone()
		}
		if r.err == nil {
			return &r.result, nil
		}
		if r.result.Outcome == "" {
			return nil, r.err
		}
		return &r.result, r.err
	case <-ctx.Done():
		failure := interrupted(ctx)
		failure.Unknown = j.leave(l, c)
		return nil, failure
	}
}

// takeIdleLane returns the function that ends the caller's turn, or nil when the lane is busy.
func (j *joiner) takeIdleLane(name string) func() {
	j.mutex.Lock()
	defer j.mutex.Unlock()
	l := j.lane(name)
	if len(l.waiting) > 0 || time.Now().Before(l.overdueAt) {
		return nil
	}
	return j.beginRequest(l)
}

// awaitOthers lets the ready goroutines run, and reports whether any call waits then.
func (j *joiner) awaitOthers(name string) bool {
	runtime.Gosched()
	j.mutex.Lock()
	defer j.mutex.Unlock()
	l := j.lanes[name]
	return l != nil && len(l.waiting) > 0
}

func (j *joiner) lane(name string) *lane {
	if j.lanes[name] == nil {
		j.lanes[name] = &lane{name: name}
	}
	return j.lanes[name]
}

func (j *joiner) add(name string, c *caller) *lane {
	j.mutex.Lock()
	defer j.mutex.Unlock()
	l := j.lane(name)
	l.waiting = append(l.waiting, c)
	l.bytes += len(c.line)
	left := time.Until(l.overdueAt)
	if left <= 0 || len(l.waiting) >= joinedMax || l.bytes >= joinedBytesMax {
		j.send(l)
	} else if l.timer == nil {
		l.timer = time.AfterFunc(left, j.sendAfter(l, l.requests))
	}
	return l
}

// leave removes a caller whose context has ended. It reports whether a request has its call.
func (j *joiner) leave(l *lane, c *caller) bool {
	j.mutex.Lock()
	defer j.mutex.Unlock()
	switch {
	case c.request != nil:
		if c.request.callers--; c.request.callers == 0 {
			// After a deadline, the client abandons its connections.
			c.request.cancel(context.Cause(c.ctx))
		}
	case c.turn != nil:
		go c.turn()
	default:
		l.waiting = slices.DeleteFunc(l.waiting, func(it *caller) bool { return it == c })
		l.bytes -= len(c.line)
	}
	return c.request != nil
}

// beginRequest returns the function to call after the request.
func (j *joiner) beginRequest(l *lane) func() {
	if l.timer != nil {
		l.timer.Stop()
		l.timer = nil
	}
	l.requests++
	l.overdueAt = time.Now().Add(joinWait)
	return j.sendAfter(l, l.requests)
}

// sendAfter returns a function that sends the waiting calls, unless a later request has begun.
func (j *joiner) sendAfter(l *lane, requests int) func() {
	return func() {
		j.mutex.Lock()
		defer j.mutex.Unlock()
		if l.requests == requests {
			j.send(l)
		}
	}
}

func (j *joiner) send(l *lane) {
	callers := l.waiting
	l.waiting = nil
	l.bytes = 0
	sendNext := j.beginRequest(l)
	switch len(callers) {
	case 0:
		delete(j.lanes, l.name)
	case 1:
		callers[0].turn = sendNext
		callers[0].answered <- reply{isAlone: true}
	default:
		// The context keeps the first caller's values, so that a node can refuse a request with that caller's trace.
		ctx, cancel := context.WithCancelCause(context.WithoutCancel(callers[0].ctx))
		request := &joinedRequest{callers: len(callers), cancel: cancel}
		for _, c := range callers {
			c.request = request
		}
		go func() {
			defer sendNext()
			defer cancel(nil)
			callers[0].together(ctx, callers)
			// The answered callers often call again at once. They then share the next request with the waiting ones.
			runtime.Gosched()
		}()
	}
}

func joinedBody(callers []*caller) []byte {
	body := make([]byte, 0, (len(callers[0].line)+8)*len(callers))
	for _, c := range callers {
		body = append(append(body, ','), c.line...)
	}
	body[0] = '['
	return append(body, ']')
}
