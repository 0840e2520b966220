package broky

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	committed = `{"outcome":"committed"}`
	unknown   = `{"outcome":"unknown","code":"NOT_LEADER","retry":true}`
	blocked   = `{"outcome":"rejected","code":"OUT_OF_SEQUENCE","retry":true}`
	full      = `{"outcome":"rejected","code":"BACKLOG_FULL","retry":true}`
)

// A standIn lets the test answer each request.
type standIn struct {
	*Client
	t        *testing.T
	requests chan received
}

type received struct {
	*http.Request
	keys   string
	answer chan string // the status, a space, and the body
}

func newStandIn(t *testing.T) *standIn {
	s := &standIn{t: t, requests: make(chan received, 100)}
	s.Client = clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		var messages []jsonMessage
		body, _ := io.ReadAll(r.Body)
		keys := string(body)
		if json.Unmarshal(body, &messages) == nil {
			keys = ""
			for _, it := range messages {
				keys += it.message().Key
			}
		}
		answer := make(chan string, 1)
		s.requests <- received{r, keys, answer}
		select {
		case text := <-answer:
			var status int
			fmt.Sscan(text, &status)
			w.WriteHeader(status)
			io.WriteString(w, text[4:])
		case <-r.Context().Done():
		}
	})
	return s
}

func receive[T any](t *testing.T, channel <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-channel:
	case <-time.After(2 * time.Minute):
		t.Fatal("timed out")
	}
	return value
}

func (s *standIn) expect(keys string) received {
	s.t.Helper()
	r := receive(s.t, s.requests)
	if r.keys != keys {
		s.t.Fatalf("the request has %q instead of %q", r.keys, keys)
	}
	return r
}

func (r received) reply(outcomes ...string) {
	r.answer <- "200 [" + strings.Join(outcomes, ",") + "]"
}

// join makes the calls wait in this lane in their order, and then sends them.
func (s *standIn) join(name string, calls ...func() error) (results []chan error) {
	s.joiner.mutex.Lock()
	l := s.joiner.lane(name)
	endTurn := s.joiner.beginRequest(l)
	l.overdueAt = time.Now().Add(time.Hour)
	s.joiner.mutex.Unlock()
	for index, call := range calls {
		result := make(chan error, 1)
		results = append(results, result)
		go func() { result <- call() }()
		await(s.t, "the call waits, or has ended", func() bool {
			s.joiner.mutex.Lock()
			defer s.joiner.mutex.Unlock()
			return len(l.waiting) > index || len(result) > 0
		})
	}
	endTurn()
	return results
}

func (s *standIn) push(ctx context.Context, key string) func() error {
	return func() error {
		_, err := s.Push(ctx, Message{Key: key})
		return err
	}
}

// pushJoined pushes one message for each letter.
func (s *standIn) pushJoined(keys string) []chan error {
	var calls []func() error
	for _, key := range keys {
		calls = append(calls, s.push(context.Background(), string(key)))
	}
	return s.join("push", calls...)
}

// expectResults compares the codes of the errors. A question mark follows that of an unknown outcome.
func expectResults(t *testing.T, results []chan error, expected ...string) {
	t.Helper()
	shown := make([]string, len(results))
	for index, result := range results {
		var failure *Error
		if errors.As(receive(t, result), &failure) {
			shown[index] = failure.Code + map[bool]string{true: "?"}[failure.Unknown]
		}
	}
	if !slices.Equal(shown, expected) {
		t.Errorf("the results are %q instead of %q", shown, expected)
	}
}

func TestMessageBehindFullQueueGoesAloneWithNewProducer(t *testing.T) {
	s := newStandIn(t)
	results := s.pushJoined("abc")
	first := s.expect("abc")
	first.reply(committed, full, blocked)
	alone := s.expect("c")
	if alone.URL.Query().Get("producer") == first.URL.Query().Get("producer") {
		t.Error("the producer stays")
	}
	alone.reply(committed)
	expectResults(t, results, "", CodeBacklogFull, "")
}

func TestUnknownMessageRepeatsTheRequestAndHoldsNoStoredOneUp(t *testing.T) {
	s := newStandIn(t)
	results := s.pushJoined("abc")
	first := s.expect("abc")
	first.reply(committed, unknown, full)
	again := s.expect("abc")
	expectResults(t, results[:1], "")
	if again.URL.RawQuery != first.URL.RawQuery {
		t.Errorf("%s follows %s", again.URL, first.URL)
	}
	again.reply(committed, committed, full)
	expectResults(t, results[1:], "", CodeBacklogFull)
}

func TestNoMessageGoesAloneAfterLostAnswer(t *testing.T) {
	s := newStandIn(t)
	results := s.pushJoined("ab")
	s.expect("ab").answer <- "502 "
	s.expect("ab").reply(full, blocked)
	s.expect("ab").answer <- `403 {"code":"DENIED"}`
	expectResults(t, results, "BACKLOG_FULL?", "OUT_OF_SEQUENCE?")
}

func TestRefusedTraceEndsTheJoining(t *testing.T) {
	s := newStandIn(t)
	results := s.pushJoined("aa")
	joined := s.expect("aa")
	if joined.URL.Query().Get("untraced") != "true" {
		t.Error(joined.URL)
	}
	joined.answer <- `400 {"code":"MALFORMED","cause":"TRACED"}`
	s.expect("a").reply(committed)
	s.expect("a").reply(committed)
	expectResults(t, results, "", "")
	if !s.isTraced.Load() {
		t.Error("the client joins further calls")
	}
}

func TestCancelledCallerLeavesTheOthers(t *testing.T) {
	s := newStandIn(t)
	early, cancelEarly := context.WithCancel(context.Background())
	late, cancelLate := context.WithCancel(context.Background())
	defer cancelLate()
	hasLeft := make(chan error, 1)
	pushEarly := func() error {
		defer close(hasLeft)
		return s.push(early, "c")()
	}
	cancel := func() error {
		cancelEarly()
		return <-hasLeft
	}
	results := s.join("push", s.push(late, "a"), s.push(context.Background(), "b"), pushEarly, cancel)
	joined := s.expect("ab")
	cancelLate()
	expectResults(t, results[:1], "UNREACHABLE?")
	joined.reply(committed, committed)
	expectResults(t, results[1:3], "", CodeUnreachable)
}

func TestRequestEndsWithItsLastCaller(t *testing.T) {
	s := newStandIn(t)
	s.timeout = timeoutMax
	ctx, cancel := context.WithCancel(context.Background())
	results := s.join("push", s.push(ctx, "a"), s.push(ctx, "b"))
	s.expect("ab")
	cancel()
	expectResults(t, results, "UNREACHABLE?", "UNREACHABLE?")
	await(t, "the request frees its producer", func() bool { return len(s.producers.places) == 0 })
}

func TestSlowRequestHoldsNoLaterCallBack(t *testing.T) {
	s := newStandIn(t)
	results := []chan error{make(chan error, 1), make(chan error, 1)}
	go func() { results[0] <- s.push(context.Background(), "a")() }()
	slow := s.expect("a")
	go func() { results[1] <- s.push(context.Background(), "b")() }()
	s.expect("b").reply(committed)
	expectResults(t, results[1:], "")
	slow.reply(committed)
	expectResults(t, results[:1], "")
	if len(s.joiner.lanes) > 0 {
		t.Error("an idle lane stays")
	}
}

func TestOnlyStaleReceiptFails(t *testing.T) {
	s := newStandIn(t)
	ack := func(receipt string) func() error {
		return func() error {
			return s.settle(context.Background(), "q", "ack", query{}.set("receipt", receipt).set("member", "m"))
		}
	}
	results := s.join("groups/q/ack?m", ack("a"), ack("b"))
	joined := s.expect(`["a","b"]`)
	if joined.URL.RawQuery != "member=m" {
		t.Error(joined.URL)
	}
	joined.answer <- `409 {"code":"GROUP_MISMATCH","stale":["b"]}`
	expectResults(t, results, "", "GROUP_MISMATCH")
}

func TestOwnRoundTripperSeesTheContextOfEachCaller(t *testing.T) {
	wrapper := struct{ http.RoundTripper }{http.DefaultTransport}
	for transport, expected := range map[http.RoundTripper]bool{wrapper: true, &http.Transport{}: false} {
		client, err := New(Options{HTTPClient: &http.Client{Transport: transport}})
		if err != nil || client.isTraced.Load() != expected {
			t.Errorf("%T: %v", transport, err)
		}
	}
}

func TestValueGoesAlone(t *testing.T) {
	s := newStandIn(t)
	ctx := context.Background()
	setValue := func() error {
		go s.SetValue(ctx, Message{Key: "v"})
		s.expect("v").reply(committed)
		return nil
	}
	results := s.join("push", s.push(ctx, "a"), s.push(ctx, "b"), setValue)
	s.expect("ab").reply(committed, committed)
	expectResults(t, results, "", "", "")
}
