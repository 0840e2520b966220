package broky

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"time"
)

const (
	heartbeat   = time.Second
	silence     = 3 * time.Second  // a node that misses three heartbeats counts as frozen
	openTimeout = 12 * time.Second // a node confirms or rejects a subscription within 10 s
)

var errSilent = errors.New("the node is silent")

// Start says where a subscription begins.
type Start string

const (
	Live     Start = "live"     // the messages from now on
	Earliest Start = "earliest" // all messages that the cluster still has
	Latest   Start = "latest"   // the retained values, and then the messages from now on
)

// SubscribeOptions configure [Client.Subscribe].
type SubscribeOptions struct {
	// Patterns select the keys, such as "orders.*". One is needed.
	Patterns []string
	// Partitions limits the subscription to these partitions.
	Partitions []string
	// From is the start. Default: [Live].
	From Start
	// After continues at the [Subscription.ID] of an earlier subscription with the same patterns and partitions.
	After string
	// Name names the subscription for operators. Default: the client's name.
	Name string
}

// An Event has exactly one of its fields.
type Event struct {
	// Message is a message, or after [Latest] a retained value. A removed value has an empty payload.
	Message *Message
	// Gap reports missing messages.
	Gap *Gap
	// Reset comes only with [Latest]: forget all values, because they all follow again.
	Reset bool
	// HasValues comes only with [Latest]: all values were delivered.
	HasValues bool
}

// A Subscription delivers each message once, or a gap. It reconnects without a limit. Only [Subscription.Close] may be
// called at the same time as another method.
type Subscription struct {
	client  *Client
	ctx     context.Context
	cancel  context.CancelFunc
	options SubscribeOptions // After is the last event id
	// offsets has the last offset of each vbucket, because a new stream repeats the messages since the id.
	offsets   map[int]uint64
	stream    *stream // nil between two connections
	pending   []Event
	turn      uint32
	failures  int
	slowOpens int
	hasOpened bool
	// mayHaveValues tells that the program can have values, from an earlier stream or an earlier subscription.
	mayHaveValues bool
	err           error // ends the subscription
}

// Subscribe subscribes, and waits until a node has confirmed that. The subscription ends with the context.
func (c *Client) Subscribe(ctx context.Context, options SubscribeOptions) (*Subscription, error) {
	s := &Subscription{client: c, options: options, offsets: map[int]uint64{}, turn: c.turn.Load()}
	s.mayHaveValues = options.After != ""
	s.ctx, s.cancel = context.WithCancel(ctx)
	if failure := s.connect(time.Now().Add(c.timeout)); failure != nil {
		s.cancel()
		return nil, failure
	}
	return s, nil
}

// Next waits for the next event. An error ends the subscription: a node refuses it for good, or it is closed. In the
// second case, the error matches that of the context, such as [context.Canceled].
func (s *Subscription) Next() (Event, error) {
	for s.err == nil {
		switch {
		case s.ctx.Err() != nil:
			s.err = interrupted(s.ctx)
		case len(s.pending) > 0:
			event := s.pending[0]
			s.pending = s.pending[1:]
			return event, nil
		case s.stream == nil:
			if failure := s.connect(time.Time{}); failure != nil {
				s.err = failure
			}
		default:
			if failure := s.advance(); failure != nil {
				s.err = failure
			}
		}
	}
	s.cancel()
	return Event{}, s.err
}

// ID is a position for [SubscribeOptions.After]. It can be some seconds behind the last message, and is empty until the
// subscription has one.
func (s *Subscription) ID() string {
	return s.options.After
}

// Close ends the subscription, and interrupts [Subscription.Next].
func (s *Subscription) Close() {
	s.cancel()
}

// connect tries the servers in turn. Without a deadline, it fails only when a retry cannot help.
func (s *Subscription) connect(deadline time.Time) *Error {
	var failure *Error
	for {
		if s.failures > 0 && !sleep(s.ctx, pause(s.failures-1)) {
			return interrupted(s.ctx)
		}
		// A frozen node accepts connections, so the first waits are short.
		patience := attemptTimeout
		if s.slowOpens >= len(s.client.servers) {
			patience = openTimeout
		}
		if !deadline.IsZero() {
			if patience = min(patience, time.Until(deadline)); patience <= 0 && failure != nil {
				failure.Unknown = false
				return failure
			}
		}
		token, isFresh, err := s.client.credentials(s.ctx, time.Now().Add(patience))
		if err == nil {
			if err = s.open(token, patience); err == nil {
				return nil
			}
		} else if s.hasOpened {
			slog.Error("broky: a subscription cannot reconnect", "error", err)
		} else {
			return err
		}
		if errors.Is(err, errSilent) {
			s.slowOpens++
		}
		if !s.canRecover(err, token, isFresh) {
			return err
		}
		if s.ctx.Err() == nil && lacksRoom(err) {
			makeRoom(s.client.servers, s.failures, true)
		}
		failure = moreTelling(failure, err)
	}
}

// open connects to one server, and reads up to its confirmation.
func (s *Subscription) open(token *string, patience time.Duration) *Error {
	q := query{}.set("pattern", s.options.Patterns).set("partition", s.options.Partitions)
	q.set("from", string(s.options.From)).set("ids", true).set("heartbeat_ms", heartbeat)
	q.set("name", cmp.Or(s.options.Name, s.client.name))
	opened := &stream{server: s.client.server(s.turn), token: token, patience: patience}
	if failure := opened.open(s.ctx, s.client, q, s.options.After); failure != nil {
		return failure
	}
	opened.patience = silence
	if s.options.After == "" {
		clear(s.offsets)
		if s.mayHaveValues && s.options.From == Latest {
			s.pending = append(s.pending, Event{Reset: true})
		}
	}
	s.stream = opened
	s.hasOpened = true
	s.mayHaveValues = true
	return nil
}

// canRecover prepares the next connection after a failure, and reports whether that connection can succeed.
func (s *Subscription) canRecover(failure *Error, token *string, isFresh bool) bool {
	s.turn++
	s.failures++
	if failure.Code != "FOREIGN_CLUSTER" {
		return s.client.renewToken(failure, token, isFresh) || failure.Retry
	}
	s.options.After = ""
	if s.options.From != Latest {
		s.options.From = Earliest
	}
	s.pending = append(s.pending, Event{Gap: &Gap{Reason: "NEW_CLUSTER"}})
	return true
}

// advance handles the next line of the stream. It fails only when a retry cannot help.
func (s *Subscription) advance() *Error {
	current := s.stream
	next, failure := current.next()
	if failure == nil {
		current.progress.count(next)
		failure = s.handle(next)
	}
	if failure == nil {
		return nil
	}
	current.close()
	s.stream = nil
	// The token that has opened the stream can be old by now.
	if s.canRecover(failure, current.token, false) {
		return nil
	}
	return failure
}

// handle runs only while no event is pending. So an id never passes an event that the program has not got.
func (s *Subscription) handle(l *line) *Error {
	if l.ID != "" {
		s.options.After = l.ID
		s.failures = 0
		s.slowOpens = 0
	}
	switch l.Type {
	case "message", "value":
		if l.Type == "message" {
			if last, ok := s.offsets[l.VBucket]; ok && l.Offset <= last {
				return nil
			}
			s.offsets[l.VBucket] = l.Offset
		}
		message := l.message()
		s.pending = append(s.pending, Event{Message: &message})
	case "latest":
		s.pending = append(s.pending, Event{HasValues: true})
	case "gap":
		s.pending = append(s.pending, Event{Gap: &Gap{Reason: l.Reason, Messages: l.Messages, Ranges: l.Ranges}})
		if s.options.From == Latest && s.options.After != "" {
			// The gap may have changed any value, so read them again.
			s.options.After = ""
			return &Error{Reason: "the values have changed", Retry: true}
		}
	case "end":
		return l.asError()
	}
	return nil
}

// A line is one event of the HTTP API.
type line struct {
	jsonMessage
	refusal
	Type     string  `json:"type"`
	ID       string  `json:"id"`
	Messages *uint64 `json:"messages"`
	Ranges   []Range `json:"ranges"`
}

// A stream is one response. It ends when the node is silent for too long, but only while the program waits for it.
type stream struct {
	server   string
	token    *string
	patience time.Duration
	cancel   context.CancelCauseFunc
	watchdog *watchdog
	body     io.ReadCloser
	lines    *bufio.Reader
	ahead    []*line // the lines up to the confirmation
	progress progress
}

func (t *stream) open(ctx context.Context, client *Client, q query, id string) (failure *Error) {
	ctx, cancel := context.WithCancelCause(ctx)
	t.cancel = cancel
	t.watchdog = newWatchdog(t.patience, func() {
		client.connections.abandon(silence)
		cancel(errSilent)
	})
	defer func() {
		if failure == nil {
			return
		}
		if failure.Code == CodeUnreachable && context.Cause(ctx) == errSilent {
			failure = unreachable(t.server, errSilent)
		}
		t.close()
	}()
	header := http.Header{}
	if id != "" {
		header.Set("Last-Event-ID", id)
	}
	response, failure := client.send(ctx, request{method: http.MethodGet, path: "subscribe", query: q}, t.server, *t.token, header)
	if failure != nil {
		return failure
	}
	if response.StatusCode != http.StatusOK || !strings.HasPrefix(response.Header.Get("Content-Type"), "application/x-ndjson") {
		whole, failure := readAnswer(t.server, response)
		if failure != nil {
			return failure
		}
		return whole.failure()
	}
	if t.progress.ticket = response.Header.Get("Broky-Stream"); t.progress.ticket != "" {
		client.reporters[t.server].follow(ctx, &t.progress)
	}
	t.body = response.Body
	t.lines = bufio.NewReader(t)
	for {
		next, failure := t.readLine()
		if failure != nil {
			return failure
		}
		t.ahead = append(t.ahead, next)
		if next.Type == "ready" || next.Type == "end" {
			return nil
		}
	}
}

func (t *stream) next() (*line, *Error) {
	if len(t.ahead) == 0 {
		return t.readLine()
	}
	next := t.ahead[0]
	t.ahead = t.ahead[1:]
	return next, nil
}

func (t *stream) readLine() (*line, *Error) {
	var next line
	text, err := t.lines.ReadBytes('\n')
	if err == nil {
		err = json.Unmarshal(text, &next)
	}
	if err != nil {
		return nil, unreachable(t.server, err)
	}
	return &next, nil
}

// Read counts any byte as a sign of life, because one message can take long on a slow link.
func (t *stream) Read(buffer []byte) (int, error) {
	t.watchdog.reset(t.patience)
	defer t.watchdog.stop()
	return t.body.Read(buffer)
}

func (t *stream) close() {
	t.watchdog.stop()
	t.cancel(nil)
	if t.body != nil {
		t.body.Close()
	}
}
