package broky

import (
	"context"
	"encoding/json"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

const (
	progressPeriod = time.Second
	progressAgain  = 5 * time.Second // after a failed report
	reportsMax     = 200             // in one request
)

// progress tells how far the program has read one response.
type progress struct {
	ticket   string
	messages atomic.Uint64
	timeMs   atomic.Int64
	reported report // the last one that a node has taken; only the reporter uses it
}

type report struct {
	Stream   string `json:"stream"`
	Messages uint64 `json:"messages"`
	TimeMs   int64  `json:"time_ms"`
}

func (p *progress) count(l *line) {
	switch {
	case l.Type == "message" || l.Type == "value":
		p.timeMs.Store(l.TimeMs)
		p.messages.Add(1)
	case l.Type == "expired" && l.Messages != nil:
		p.messages.Add(*l.Messages)
	}
}

func (p *progress) latest() report {
	return report{p.ticket, p.messages.Load(), p.timeMs.Load()}
}

// A reporter sends the progress of all streams at one server. Otherwise the node would count the messages in buffers as
// read. It uses a timer, so that no sleeping goroutine outlives the last stream.
type reporter struct {
	client    *Client
	server    string
	mutex     sync.Mutex
	streams   map[*progress]struct{}
	isRunning bool
}

// follow reports a stream until the context ends.
func (r *reporter) follow(ctx context.Context, p *progress) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.streams[p] = struct{}{}
	context.AfterFunc(ctx, func() {
		r.mutex.Lock()
		defer r.mutex.Unlock()
		delete(r.streams, p)
	})
	if !r.isRunning {
		r.isRunning = true
		time.AfterFunc(progressPeriod, r.run)
	}
}

func (r *reporter) run() {
	changed, hasStreams := r.changed()
	if !hasStreams {
		return
	}
	for at := 0; at < len(changed); at += reportsMax {
		// A failure concerns only operators, so the program does not learn of it.
		if !r.send(changed[at:min(at+reportsMax, len(changed))]) {
			time.AfterFunc(progressAgain, r.run)
			return
		}
	}
	time.AfterFunc(progressPeriod, r.run)
}

func (r *reporter) changed() (changed []*progress, hasStreams bool) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	for p := range r.streams {
		if p.latest() != p.reported {
			changed = append(changed, p)
		}
	}
	r.isRunning = len(r.streams) > 0
	return changed, r.isRunning
}

func (r *reporter) send(streams []*progress) bool {
	deadline := time.Now().Add(attemptTimeout)
	ctx, cancel := context.WithDeadline(context.Background(), deadline)
	defer cancel()
	token, _, failure := r.client.credentials(ctx, deadline)
	if failure != nil {
		return false
	}
	reports := make([]report, len(streams))
	for index, p := range streams {
		reports[index] = p.latest()
	}
	body, _ := json.Marshal(reports) // texts and integers cannot fail
	response, failure := r.client.send(ctx, request{path: "progress", body: body}, r.server, *token, http.Header{})
	if failure != nil {
		return false
	}
	if whole, failure := readAnswer(r.server, response); failure != nil || whole.status != http.StatusOK {
		return false
	}
	for index, p := range streams {
		p.reported = reports[index]
	}
	return true
}
