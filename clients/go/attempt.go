package broky

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"
)

const (
	uploadBytesMin = 8192                 // a smaller body needs no time of its own
	uploadPerByte  = time.Millisecond / 2 // a node refuses a slower body
	firstUpload    = 10 * time.Second     // leaves time for a retry, because the connection can be dead while its server lives
)

var errNoAnswer = fmt.Errorf("%w: %w", errSilent, context.DeadlineExceeded)

// patience has the time limits of an attempt.
type patience struct {
	first   time.Duration // the wait for the first sign of life
	further time.Duration // the wait for each further one
	upload  time.Duration // the longest time for sending a large body
}

// attempt sends one request to one server. It can take any time while the server shows life.
func (c *Client) attempt(ctx context.Context, r request, server, token string, limits patience) *Error {
	if ctx.Err() != nil {
		return interrupted(ctx)
	}
	if r.outlivesContext {
		ctx = context.WithoutCancel(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := newWatchdog(limits.first, func() { cancel(errNoAnswer) })
	defer watchdog.stop()
	begun := time.Now()
	whole, failure := c.exchange(ctx, r, server, token, limits.upload, func() { watchdog.reset(limits.further) })
	if failure == nil {
		return r.accept(whole)
	}
	// The caller's deadline counts too, because it can be shorter than the limit for silence.
	if errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
		c.connections.abandon(max(time.Since(begun), heartbeat))
	}
	if context.Cause(ctx) == errNoAnswer {
		return unreachable(server, errNoAnswer)
	}
	return failure
}

func (c *Client) exchange(ctx context.Context, r request, server, token string, upload time.Duration, onLife func()) (answer, *Error) {
	endProbes := func() {}
	if len(r.body) >= uploadBytesMin {
		probing, cancel := context.WithTimeout(ctx, min(upload, time.Duration(len(r.body))*uploadPerByte))
		endProbes = cancel
		go c.probe(probing, server, onLife)
	}
	response, failure := c.send(ctx, r, server, token, http.Header{})
	endProbes()
	if failure != nil {
		return answer{}, failure
	}
	if r.onHead != nil {
		r.onHead()
	}
	response.Body = watchedBody{response.Body, onLife}
	return readAnswer(server, response)
}

// probe shows with small requests that a server lives. The buffers of sockets and proxies hide the progress of a body.
func (c *Client) probe(ctx context.Context, server string, onLife func()) {
	for sleep(ctx, heartbeat) {
		response, failure := c.send(ctx, request{method: http.MethodHead, path: "openapi.json"}, server, "", http.Header{})
		if failure != nil {
			continue
		}
		response.Body.Close()
		if response.StatusCode < http.StatusInternalServerError {
			onLife()
		}
	}
}

// A watchedBody reports each read, which follows the head or some bytes.
type watchedBody struct {
	io.ReadCloser
	onLife func()
}

func (b watchedBody) Read(buffer []byte) (int, error) {
	b.onLife()
	return b.ReadCloser.Read(buffer)
}
