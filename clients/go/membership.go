package broky

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	hurry           = time.Second      // the first wait of a worker that must reach a node soon: a group awaits its rejoin for 3 s
	joinAgain       = 10 * time.Second // after a proxy has refused or buffered a join
	joinsMax        = 3                // open streams of one worker
	absence         = 3 * time.Second  // after the end of its stream, a worker keeps its jobs if the group hears it late in this time
	refusalsMax     = 2                // of one call, beyond one for each server; then the workers close their streams
	busyRefusalsMax = 8                // the same for a worker with jobs, which loses them if its next requests are refused too
	roomWaitMax     = 320 * time.Second
	roomProof       = time.Minute // a stream that lives this long had room
)

// liveStreams has the server of each joinStream of this process that shows life.
var liveStreams sync.Map

// A membership keeps a stream open that shows the group that this worker lives. The group takes the end of that stream
// for a crash, unless the worker joins again within 3 s. So a silent stream stays open until a node has confirmed a newer one.
//
// The stream needs a connection, and calls matter more. At a limit of connections, the worker runs without a stream for a while.
type membership struct {
	client    *Client
	queue     string
	id        string
	name      string
	onJoin    func(ackDeadline time.Duration)
	leases    *leases
	ctx       context.Context // ends all streams
	cancel    context.CancelFunc
	begun     sync.Once
	tried     alarm // rings after a join, and after each server has failed
	hasJoined atomic.Bool
	hasLeft   atomic.Bool
	outage    atomic.Pointer[Error]     // set while all servers are down
	cutAt     atomic.Pointer[time.Time] // when the worker has last found no room for its stream
	mutex     sync.Mutex
	streams   []*joinStream // oldest first

	confirmsGaps atomic.Bool // whether the nodes know this parameter of a take
}

type joinStream struct {
	close       context.CancelFunc
	watchdog    *watchdog
	isConfirmed atomic.Bool
	hasMadeRoom atomic.Bool
	leases      *leases
}

type joinOutcome int

const (
	joinConfirmed joinOutcome = iota
	joinSilent
	joinRefused // a retry will not help soon
	joinDown    // a take would fail too
	joinFull    // the server has no room
	joinClosed  // by makeRoom
	joinFailed
)

func newMembership(ctx context.Context, client *Client, queue, name string, onJoin func(time.Duration)) *membership {
	if name == "" {
		name = strings.Replace(client.name, "@", fmt.Sprintf("[%d]@", os.Getpid()), 1)
	}
	m := &membership{client: client, queue: queue, id: strconv.FormatUint(rand.Uint64(), 36), name: name, onJoin: onJoin, tried: newAlarm()}
	m.ctx, m.cancel = context.WithCancel(context.WithoutCancel(ctx))
	return m
}

// makeRoom closes the streams at these servers when a call has met too many refusals. The clients of a process can share a limit.
// isCertain tells whether a node has named a limit. A guess must not endanger running jobs.
func makeRoom(servers []string, refusals int, isCertain bool) {
	liveStreams.Range(func(key, server any) bool {
		stream := key.(*joinStream)
		allowed := refusalsMax
		if len(stream.leases.receipts()) > 0 {
			if !isCertain {
				return true
			}
			allowed = busyRefusalsMax
		}
		if refusals >= len(servers)+allowed && slices.Contains(servers, server.(string)) {
			stream.hasMadeRoom.Store(true)
			stream.close()
		}
		return true
	})
}

// hurried shortens a wait when the worker has just lost its stream for lack of room. Frequent requests must then show that it lives.
func (m *membership) hurried(wait time.Duration) time.Duration {
	if cutAt := m.cutAt.Load(); cutAt != nil && time.Since(*cutAt) < absence && m.hasJoined.Load() {
		return min(wait, tick)
	}
	return wait
}

// begin waits until the worker has joined, or has tried each server. It outlasts an outage, because the first jobs after
// that would have no identity.
func (m *membership) begin(stop context.Context, onOutage func(error)) {
	m.begun.Do(func() {
		go m.keep()
		var reported time.Time
		for m.tried.wait(stop, timeoutDefault) && !m.hasJoined.Load() {
			outage := m.outage.Load()
			if outage == nil {
				return
			}
			if time.Since(reported) >= joinAgain {
				reported = time.Now()
				onOutage(outage)
			}
		}
	})
}

// member is empty until the first join, which a proxy can prevent.
func (m *membership) member() string {
	if m.hasJoined.Load() {
		return m.id
	}
	return ""
}

func (m *membership) leave() {
	defer m.cancel()
	m.hasLeft.Store(true)
	if m.hasJoined.Load() {
		q := query{}.set("member", m.id)
		// After a failure, the end of the stream removes the member.
		_ = m.client.do(m.ctx, request{path: pathOf(m.queue, "leave"), query: q, silence: hurry, deadline: time.Now().Add(attemptTimeout)})
	}
}

func (m *membership) keep() {
	servers := len(m.client.servers)
	failures := 0
	silences := 0
	downs := 0
	roomWait := joinAgain
	for turn := m.client.turn.Load(); !m.hasLeft.Load(); turn++ {
		limit := attemptTimeout
		if m.hasJoined.Load() {
			limit = hurry << min(silences/servers, 5)
		}
		begun := time.Now()
		outcome, failure := m.join(m.client.server(turn), limit)
		if time.Since(begun) > roomProof {
			roomWait = joinAgain
		}
		if downs++; outcome != joinDown {
			downs = 0
			m.outage.Store(nil)
		} else if downs >= servers {
			m.outage.Store(failure)
		}
		failures++
		if outcome == joinConfirmed {
			failures = 0
			silences = 0
			roomWait = joinAgain
		} else if outcome == joinSilent {
			silences++
		}
		if outcome == joinClosed || outcome == joinFull && failures%servers == 0 {
			now := time.Now()
			m.cutAt.Store(&now)
			m.leases.due.ring()
			m.tried.ring()
			sleep(m.ctx, roomWait)
			// The join could take the connection that extends the jobs.
			for len(m.leases.receipts()) > 0 {
				time.Sleep(tick)
			}
			roomWait = min(2*roomWait, roomWaitMax)
			failures = 0
			continue
		}
		// A second round tells a node that has stalled from a proxy that buffers.
		if failures%servers > 0 || outcome == joinSilent && failures == servers {
			continue
		}
		m.tried.ring()
		if !m.hasJoined.Load() && outcome != joinFailed && outcome != joinDown {
			sleep(m.ctx, joinAgain)
		} else {
			// The pauses grow slowly, so that many rounds fit into the group's 3 s.
			sleep(m.ctx, pause(failures/servers/8))
		}
	}
}

// join opens a stream, and waits until it ends or is silent.
func (m *membership) join(server string, limit time.Duration) (joinOutcome, *Error) {
	ctx, cancel := context.WithCancel(m.ctx)
	silent := newAlarm()
	stream := &joinStream{close: cancel, leases: m.leases, watchdog: newWatchdog(limit, silent.ring)}
	m.add(stream)
	ended := make(chan *Error, 1)
	go func() {
		defer m.remove(stream)
		token, isFresh, failure := m.client.credentials(ctx, time.Now().Add(m.client.timeout))
		if failure == nil {
			failure = m.read(ctx, stream, server, *token)
			m.client.renewToken(failure, token, isFresh)
		}
		ended <- failure
	}()
	outcome := joinFailed
	var failure *Error
	select {
	case <-silent:
		outcome = joinSilent
		liveStreams.Delete(stream)
		m.client.connections.abandon(limit)
		if !m.hasJoined.Load() {
			stream.close()
		}
	case failure = <-ended:
		// A group, a new token, or the feature level of a new cluster of 0.7.0 can follow soon.
		if !failure.Retry && failure.Cause != CauseNoSuchGroup && failure.Code != CodeUnauthenticated && failure.Code != "UNIMPLEMENTED" {
			outcome = joinRefused
		} else if failure.Code == "NOT_READY" || failure.Code == CodeUnreachable && !failure.Unknown {
			outcome = joinDown
		} else if lacksRoom(failure) {
			outcome = joinFull
		}
	}
	if stream.hasMadeRoom.Load() {
		return joinClosed, failure
	}
	if stream.isConfirmed.Load() {
		return joinConfirmed, failure
	}
	return outcome, failure
}

// read returns the reason why the stream has ended.
func (m *membership) read(ctx context.Context, stream *joinStream, server, token string) *Error {
	r := request{path: pathOf(m.queue, "join"), query: query{}.set("member", m.id).set("name", m.name)}
	response, failure := m.client.send(ctx, r, server, token, http.Header{})
	if failure != nil {
		return failure
	}
	if response.StatusCode != http.StatusOK {
		whole, failure := readAnswer(server, response)
		return cmp.Or(failure, whole.failure())
	}
	defer response.Body.Close()
	for lines := json.NewDecoder(response.Body); ; stream.watchdog.reset(silence) {
		var event struct {
			refusal
			Type          string `json:"type"`
			AckDeadlineMs int64  `json:"ack_deadline_ms"`
			ConfirmGaps   bool   `json:"confirm_gaps"`
		}
		if err := lines.Decode(&event); err != nil {
			return unreachable(server, err)
		}
		liveStreams.Store(stream, server)
		switch event.Type {
		case "end":
			return event.asError()
		case "joined":
			stream.isConfirmed.Store(true)
			m.closeOlder(stream)
			m.confirmsGaps.Store(event.ConfirmGaps)
			m.hasJoined.Store(true)
			m.onJoin(time.Duration(event.AckDeadlineMs) * time.Millisecond)
			m.tried.ring()
		}
	}
}

func (m *membership) add(stream *joinStream) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	// The group has either the oldest stream, or one of the newest.
	if m.streams = append(m.streams, stream); len(m.streams) > joinsMax {
		m.streams[1].close()
	}
}

func (m *membership) closeOlder(stream *joinStream) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	for _, older := range m.streams[:slices.Index(m.streams, stream)] {
		older.close()
	}
}

func (m *membership) remove(stream *joinStream) {
	stream.close()
	stream.watchdog.stop()
	liveStreams.Delete(stream)
	m.mutex.Lock()
	defer m.mutex.Unlock()
	m.streams = slices.DeleteFunc(m.streams, func(it *joinStream) bool { return it == stream })
}
