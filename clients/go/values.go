package broky

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
	"strings"
)

// A Value is the retained payload of a key. Its offset is its version, for [Message.IfOffset].
type Value struct {
	Payload []byte
	Offset  uint64
}

// ReadOptions configure [Client.Value] and [Client.Values].
type ReadOptions struct {
	// Partition is that of the values. Default: for Value, the key; for Values, all partitions.
	Partition string
	// Stale accepts old values, so that a node that is cut off answers too.
	Stale bool
}

// Value reads the value of a key, or returns nil when the key has none. It sees every acknowledged write.
func (c *Client) Value(ctx context.Context, key string, options ReadOptions) (*Value, error) {
	if key == "" {
		return nil, malformed("a key must not be empty")
	}
	var value *Value
	accept := func(a answer) *Error {
		// A proxy that compresses an answer marks its tag as weak.
		offset, err := strconv.ParseUint(strings.Trim(a.header.Get("ETag"), `W/"`), 10, 64)
		if a.status == http.StatusOK && err == nil {
			value = &Value{Payload: a.body, Offset: offset}
			return nil
		}
		if failure := a.failure(); failure.Code != "NO_VALUE" {
			return failure
		}
		return nil
	}
	err := c.do(ctx, request{method: http.MethodGet, path: "values/" + url.PathEscape(key), query: options.query(), accept: accept})
	return value, err
}

// Values reads the values of all keys that match a pattern. The result is no snapshot.
func (c *Client) Values(ctx context.Context, pattern string, options ReadOptions) ([]Message, error) {
	var found []jsonMessage
	q := options.query().set("pattern", pattern)
	if err := c.do(ctx, request{method: http.MethodGet, path: "values", query: q, accept: into(&found)}); err != nil {
		return nil, err
	}
	values := make([]Message, len(found))
	for index := range found {
		values[index] = found[index].message()
	}
	return values, nil
}

// SetValue pushes the message as the value of its key. An empty payload removes the value. When [Message.IfAbsent] or
// [Message.IfOffset] does not hold, the error has the cause [CauseConditionFailed].
func (c *Client) SetValue(ctx context.Context, message Message) (Outcome, error) {
	message.Retain = true
	return c.Push(ctx, message)
}

func (o ReadOptions) query() query {
	return query{}.set("partition", o.Partition).set("stale", o.Stale)
}
