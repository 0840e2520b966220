// These tests use a stand-in for a node. `scripts/check clients` uses real nodes.
package broky

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"io"
	"io/fs"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func clientOf(t *testing.T, node http.HandlerFunc) *Client {
	server := httptest.NewServer(node)
	t.Cleanup(server.Close)
	client, err := New(Options{Servers: []string{server.URL}})
	if err != nil {
		t.Fatal(err)
	}
	return client
}

// settlementOf runs one job whose handler has this result. It returns the verb and the delay that the node gets.
func settlementOf(t *testing.T, result error) string {
	settled := make(chan string, 1)
	client := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		if verb := path.Base(r.URL.Path); verb == "join" {
			w.WriteHeader(http.StatusNotFound)
		} else if verb != "take" {
			settled <- strings.TrimSpace(verb + " " + r.URL.Query().Get("delay_ms"))
		}
		io.WriteString(w, `{"jobs":[{"receipt":"r"}],"ack_deadline_ms":30000}`)
	})
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	handler := func(context.Context, *Job) error {
		stop()
		return result
	}
	if err := client.Work(ctx, "mail", handler, WorkOptions{OnError: func(error, *Job) {}}); err != nil {
		t.Fatal(err)
	}
	return <-settled
}

func TestErrOfCommittedOutcomeMatchesNothing(t *testing.T) {
	var committed Outcome
	if Is(committed.Err, CodeBacklogFull) || errors.Is(committed.Err, context.Canceled) {
		t.Error("a nil error matches")
	}
}

func TestNilPointerAsErrorFailsOnlyItsJob(t *testing.T) {
	if got := settlementOf(t, (*fs.PathError)(nil)); got != "nack" {
		t.Errorf("the node gets %q", got)
	}
}

func TestVerdictWithHugeDelayGetsTheLongestOne(t *testing.T) {
	if got := settlementOf(t, Postpone(60*24*time.Hour)); got != "postpone 4294967295" {
		t.Errorf("the node gets %q", got)
	}
}

func TestVerdictWithPastDelayWaitsNoLonger(t *testing.T) {
	for result, expected := range map[error]string{
		Postpone(-time.Second): "postpone", RetryAfter(-time.Second, nil): "nack 1", RetryAfter(0, nil): "nack 1",
	} {
		if got := settlementOf(t, result); got != expected {
			t.Errorf("the node gets %q instead of %q", got, expected)
		}
	}
}

func TestNegativeDelayIsNone(t *testing.T) {
	client := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if request := r.URL.String() + string(body); strings.Contains(request, "delay_ms") {
			t.Errorf("the node gets %s", request)
		}
		w.WriteHeader(http.StatusBadRequest)
	})
	client.Enqueue(context.Background(), "mail", nil, JobOptions{Delay: -time.Second})
	client.Push(context.Background(), Message{Key: "mail", Delay: -time.Second})
}

func TestValuesOfEarlierSubscriptionAreResetInNewCluster(t *testing.T) {
	client := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Last-Event-ID") != "" {
			http.Error(w, `{"code":"FOREIGN_CLUSTER"}`, http.StatusConflict)
			return
		}
		w.Header().Set("Content-Type", "application/x-ndjson")
		io.WriteString(w, `{"type":"ready"}`+"\n"+`{"type":"latest","id":"new"}`+"\n")
	})
	subscription, err := client.Subscribe(context.Background(), SubscribeOptions{Patterns: []string{"*"}, From: Latest, After: "old"})
	if err != nil {
		t.Fatal(err)
	}
	defer subscription.Close()
	first, _ := subscription.Next()
	second, _ := subscription.Next()
	if first.Gap == nil || !second.Reset {
		t.Errorf("the events are %+v and %+v", first, second)
	}
}

func TestRedirectDoesNotLeaveTLS(t *testing.T) {
	plain := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("the token is in clear text") }))
	defer plain.Close()
	server := httptest.NewTLSServer(http.RedirectHandler(plain.URL, http.StatusTemporaryRedirect))
	defer server.Close()
	client, _ := New(Options{Servers: []string{server.URL}, Token: "secret", HTTPClient: server.Client()})
	if _, err := client.Push(context.Background(), Message{Key: "k"}); err == nil || !strings.Contains(err.Error(), "307") {
		t.Errorf("the error is %v", err)
	}
}

func TestOneServerWithWrongTLSFailsNoCall(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "{}") }))
	defer server.Close()
	wrong := "https://" + server.Listener.Addr().String()
	for servers, fails := range map[string]bool{wrong: true, wrong + "," + server.URL: false} {
		client, _ := New(Options{Servers: []string{servers}})
		client.turn.Store(0)
		if err := client.CreateQueue(context.Background(), "mail", QueueOptions{}); (err != nil) != fails || Is(err, CauseTLS) != fails {
			t.Errorf("%s: the error is %v", servers, err)
		}
	}
}

func TestEnqueuedScheduleHasItsNextTimes(t *testing.T) {
	client := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, `{"outcome":"added","id":"1:2","next_due_ms":[1000,2000]}`)
	})
	result, err := client.Enqueue(context.Background(), "mail", nil, JobOptions{Name: "n", Every: time.Second})
	if next := result.NextDue(); err != nil || result.ID != "1:2" || len(next) != 2 || next[1].Unix() != 2 {
		t.Errorf("the result is %+v, %v", result, err)
	}
}

func TestTokenFileDoesNotReplaceOwnCertificate(t *testing.T) {
	file := path.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte("foreign"), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("BROKY_TOKEN", "")
	t.Setenv("BROKY_TOKEN_FILE", file)
	transport := &http.Transport{TLSClientConfig: &tls.Config{Certificates: []tls.Certificate{{}}}}
	client, err := New(Options{Servers: []string{"https://broky.example"}, HTTPClient: &http.Client{Transport: transport}})
	if err != nil || client.tokenFile != nil {
		t.Fatal("the client fails, or uses the file:", err)
	}
}

func TestTokenReachesExplicitHTTPWithWarning(t *testing.T) {
	var logged strings.Builder
	log.SetOutput(&logged)
	defer log.SetOutput(os.Stderr)
	t.Setenv("BROKY_TLS_CA", "system")
	t.Setenv("BROKY_TOKEN", "secret")
	client := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		http.Error(w, r.Header.Get("Authorization"), http.StatusBadRequest)
	})
	if _, err := client.Push(context.Background(), Message{Key: "k"}); !strings.Contains(err.Error(), "Bearer secret") {
		t.Errorf("the error is %v", err)
	}
	if !strings.Contains(logged.String(), "token in clear text") {
		t.Errorf("the log is %q", logged.String())
	}
}

// A tightNode has one job. While isFull is set, an open join makes it refuse all other requests.
type tightNode struct {
	refuse     func(http.ResponseWriter)
	isFull     atomic.Bool
	isTaken    atomic.Bool
	joins      atomic.Int32
	creations  atomic.Int32
	extendedMs atomic.Int64
	hasHurried atomic.Bool
}

func (n *tightNode) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	verb := path.Base(r.URL.Path)
	if verb == "create" {
		n.creations.Add(1)
	}
	switch {
	case n.isFull.Load() && n.joins.Load() > 0:
		n.refuse(w)
	case verb == "join":
		n.joins.Add(1)
		defer n.joins.Add(-1)
		for ; r.Context().Err() == nil; sleep(r.Context(), heartbeat) {
			io.WriteString(w, `{"type":"joined","ack_deadline_ms":30000}`)
			w.(http.Flusher).Flush()
		}
	case verb == "take" && !n.isTaken.Swap(true):
		io.WriteString(w, `{"jobs":[{"receipt":"r"}],"ack_deadline_ms":30000}`)
	case verb == "take":
		sleep(r.Context(), tick)
		io.WriteString(w, "{}")
	case verb == "extend" && n.joins.Load() == 0:
		if now := time.Now().UnixMilli(); now-n.extendedMs.Swap(now) < 3000 {
			n.hasHurried.Store(true)
		}
		fallthrough
	default:
		io.WriteString(w, "{}")
	}
}

// startWorker runs a worker whose handler ends with the test, or when the node has seen it hurry.
func startWorker(t *testing.T, node *tightNode) *Client {
	client := clientOf(t, node.ServeHTTP)
	ctx, stop := context.WithCancel(context.Background())
	ended := make(chan error)
	handler := func(context.Context, *Job) error {
		for !node.hasHurried.Load() && sleep(ctx, tick) {
		}
		return nil
	}
	go func() { ended <- client.Work(ctx, "mail", handler, WorkOptions{OnError: func(error, *Job) {}}) }()
	t.Cleanup(func() {
		stop()
		<-ended
	})
	return client
}

func await(t *testing.T, what string, condition func() bool) {
	for end := time.Now().Add(time.Minute); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("timed out until", what)
		}
	}
}

func refuseAsNode(w http.ResponseWriter) {
	http.Error(w, `{"code":"OVERLOADED","cause":"CONNECTION_LIMIT","reason":"full","retry":true}`, http.StatusServiceUnavailable)
}

func refuseWithoutCause(w http.ResponseWriter) {
	http.Error(w, `{"code":"OVERLOADED","reason":"full","retry":true}`, http.StatusServiceUnavailable)
}

func TestWorkerRunsJobWithRoomForOneConnection(t *testing.T) {
	for _, refuse := range []func(http.ResponseWriter){
		refuseAsNode,
		refuseWithoutCause,
		func(w http.ResponseWriter) { w.WriteHeader(http.StatusTooManyRequests) },
		func(http.ResponseWriter) { panic(http.ErrAbortHandler) },
	} {
		node := &tightNode{refuse: refuse}
		node.isFull.Store(true)
		startWorker(t, node)
		await(t, "the worker has the job", node.isTaken.Load)
	}
}

func TestBusyWorkerKeepsItsStreamThroughOtherFailures(t *testing.T) {
	for name, body := range map[string]string{"node": `{"code":"OVERLOADED","cause":"BUSY","reason":"a slow connection","retry":true}`, "proxy": ""} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			node := &tightNode{}
			node.refuse = func(w http.ResponseWriter) {
				node.isFull.Store(node.creations.Load() < busyRefusalsMax+3)
				http.Error(w, body, http.StatusServiceUnavailable)
			}
			client := startWorker(t, node)
			await(t, "the worker has joined, and has the job", func() bool { return node.isTaken.Load() && node.joins.Load() == 1 })
			node.isFull.Store(true)
			other, _ := New(Options{Servers: []string{strings.TrimSuffix(client.servers[0], "/v1/")}, Timeout: timeoutMax})
			if err := other.CreateQueue(context.Background(), "other", QueueOptions{}); err != nil {
				t.Fatal(err)
			}
			if node.isFull.Load() || node.joins.Load() != 1 {
				t.Error("the worker has closed its stream")
			}
		})
	}
}

func TestBusyWorkerMakesRoomForAnotherClientAndJoinsAgain(t *testing.T) {
	node := &tightNode{refuse: refuseAsNode}
	client := startWorker(t, node)
	await(t, "the worker has joined, and has the job", func() bool { return node.isTaken.Load() && node.joins.Load() == 1 })
	node.isFull.Store(true)
	other, _ := New(Options{Servers: []string{strings.TrimSuffix(client.servers[0], "/v1/")}, Timeout: timeoutMax})
	if err := other.CreateQueue(context.Background(), "other", QueueOptions{}); err != nil {
		t.Fatal(err)
	}
	node.isFull.Store(false)
	await(t, "the worker shows its life twice within 3 s", node.hasHurried.Load)
	await(t, "the worker joins again", func() bool { return node.joins.Load() == 1 })
}

func TestAppendedCAIsUsedOrItsFileIsRejected(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	server.Close()
	ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	utf16 := "\xff\xfe" + strings.Join(strings.Split(ca, ""), "\x00") + "\x00"
	indented := strings.ReplaceAll("\n"+ca, "\n", " \r  ")
	for _, second := range []string{ca, "\ufeff" + ca, utf16, indented} {
		_, found, err := readPEM("CA", []byte("\ufeff"+strings.TrimSpace(ca)+second))
		if err != nil || len(found) != 2 {
			t.Errorf("%d certificates and the error %v for %q", len(found), err, second)
		}
	}
	file := path.Join(t.TempDir(), "ca.pem")
	t.Setenv("BROKY_TLS_CA", file)
	for _, damaged := range []string{ca[1:], ca[:200], "#" + ca, strings.Replace(ca, "MII", "AAA", 1), strings.Replace(ca, "MII", "M?I", 1)} {
		if err := os.WriteFile(file, []byte(ca+damaged), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := New(Options{Servers: []string{"127.0.0.1:1"}}); err == nil || !strings.Contains(err.Error(), "PEM block") {
			t.Errorf("the error is %v for %q", err, damaged)
		}
	}
}
