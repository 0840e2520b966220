package broky

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"strings"
	"time"
)

const replyTimeout = 10 * time.Second

// RequestOptions configure [Client.Request].
type RequestOptions struct {
	// Timeout is the wait for the reply. Default: 10 s.
	Timeout time.Duration
	// Partition, Headers and Priority are as in a [Message].
	Partition string
	Headers   map[string]string
	Priority  int
}

// Request returns the payload of the first reply. It fails with [CodeFailed] when the responder reports an error, and
// with [CodeTimedOut] when no reply comes. It never repeats a request that a responder may have got.
func (c *Client) Request(ctx context.Context, key string, payload []byte, options RequestOptions) ([]byte, error) {
	if key == "" || options.Timeout < 0 {
		return nil, malformed("a request needs a key, and its Timeout must not be negative")
	}
	timeout := cmp.Or(options.Timeout, replyTimeout)
	q := query{}.set("timeout_ms", timeout).set("partition", options.Partition).set("priority", options.Priority)
	if err := q.addHeaders(options.Headers); err != nil {
		return nil, err
	}
	var reply []byte
	accept := func(a answer) *Error {
		if a.status == http.StatusOK && a.header.Get("Content-Type") == "application/octet-stream" {
			reply = a.body
			return nil
		}
		failure := a.failure()
		if a.status == http.StatusGatewayTimeout {
			failure.Unknown = failure.Cause != CauseNoResponder
		}
		return failure
	}
	err := c.do(ctx, request{
		path: "request/" + url.PathEscape(key), query: q, body: payload, accept: accept, isUnrepeatable: true,
		wait: timeout, deadline: time.Now().Add(min(c.timeout, max(timeout, attemptTimeout))),
	})
	return reply, err
}

// Reply answers a request that a subscription or a worker has got, and waits for the commit of the reply.
func (c *Client) Reply(ctx context.Context, request Message, payload []byte) error {
	return c.reply(ctx, request, payload, map[string]string{})
}

// ReplyError makes a request fail with [CodeFailed] and this reason.
func (c *Client) ReplyError(ctx context.Context, request Message, reason string) error {
	return c.reply(ctx, request, nil, map[string]string{"broky-error": reason})
}

func (c *Client) reply(ctx context.Context, request Message, payload []byte, headers map[string]string) error {
	key := request.Headers["broky-reply-to"]
	// Otherwise a requester could use the responder's permissions to push to any key.
	if !strings.HasPrefix(key, "!system/inbox/") {
		return malformed("the message is no request: its header broky-reply-to names no inbox")
	}
	for _, name := range []string{"broky-correlation-id", "traceparent", "tracestate"} {
		if value, ok := request.Headers[name]; ok {
			headers[name] = value
		}
	}
	_, err := c.Push(ctx, Message{Key: key, Payload: payload, Headers: headers, TTL: request.TTL})
	return err
}
