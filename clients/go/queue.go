package broky

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// QueueOptions are the options of a queue. A zero field has its default, or keeps its value in an update.
type QueueOptions struct {
	// AckDeadline is how long a silent worker keeps a job. Default: 30 s.
	AckDeadline time.Duration
	// MaxAttempts is the number of failures before a job becomes a dead letter. Default: 20.
	MaxAttempts int
	// Backoff and BackoffMax are the first and the longest wait before a retry. Default: 1 s and 1 h.
	Backoff, BackoffMax time.Duration
	// BacklogMax is the size of the queue, in bytes.
	BacklogMax int64
	// Rate is the most deliveries a second.
	Rate float64
	// KeyAffinity keeps the jobs of each partition in order.
	KeyAffinity bool
	// TimeLimit is the time after which a run fails. Default: no limit.
	TimeLimit time.Duration
	// Pattern selects the pushed messages that become jobs. Default: the name of the queue.
	Pattern string
	// Fair lets the partitions take turns: [FairOn], [FairAtMost] or [FairOff].
	Fair Fairness
}

// Fairness is the value of [QueueOptions.Fair].
type Fairness string

const (
	FairOn  Fairness = "true"  // the partitions take turns
	FairOff Fairness = "false" // jobs run in the order of their arrival
)

// FairAtMost is like [FairOn], and each partition runs at most this many jobs across all workers.
func FairAtMost(jobs int) Fairness {
	return Fairness(strconv.Itoa(jobs))
}

// JobOptions configure [Client.Enqueue].
type JobOptions struct {
	// Name identifies the job. While a job has the name, the queue ignores others with it.
	Name string
	// Replace replaces the job with this name instead.
	Replace bool
	// Window keeps the name in use for this time, also when the job ends sooner.
	Window time.Duration
	// Delay or Due make the job wait. A negative Delay is none.
	Delay time.Duration
	Due   time.Time
	// Every or Cron repeat a named job. Zone is the time zone of Cron. Default: UTC.
	Every      time.Duration
	Cron, Zone string
	// Key, Partition, Headers, TTL and Priority are as in a [Message]. The default key is the name of the queue.
	Key, Partition string
	Headers        map[string]string
	TTL            time.Duration
	Priority       int
	// Create creates a missing queue.
	Create bool
}

// Enqueued is the result of [Client.Enqueue].
type Enqueued struct {
	// Outcome is "added", or for a name that is in use "ignored" or "replaced".
	Outcome string `json:"outcome"`
	ID      string `json:"id"`
	// Warning tells that a cron expression is ambiguous. The client also logs it.
	Warning string `json:"warning,omitempty"`

	nextDue string // a JSON array, because programs can compare this type
}

// NextDue returns the next due times of a schedule. Other jobs have none.
func (e Enqueued) NextDue() []time.Time {
	var unixMs []int64
	if json.Unmarshal([]byte(e.nextDue), &unixMs) != nil {
		return nil
	}
	times := make([]time.Time, len(unixMs))
	for index, ms := range unixMs {
		times[index] = time.UnixMilli(ms)
	}
	return times
}

// CreateQueue creates a queue if it is missing. It fails when the queue exists with other values of the stated options.
func (c *Client) CreateQueue(ctx context.Context, queue string, options QueueOptions) error {
	return c.do(ctx, creationOf(queue, options))
}

// UpdateQueue changes the stated options of a queue, and keeps the others.
func (c *Client) UpdateQueue(ctx context.Context, queue string, options QueueOptions) error {
	return c.do(ctx, request{path: pathOf(queue, "update"), query: options.query()})
}

func creationOf(queue string, options QueueOptions) request {
	return request{path: pathOf(queue, "create"), query: options.query().set("queue", true)}
}

func (options QueueOptions) query() query {
	q := query{}.set("ack_deadline_ms", options.AckDeadline).set("max_attempts", options.MaxAttempts)
	q.set("backoff_ms", options.Backoff).set("backoff_max_ms", options.BackoffMax)
	q.set("backlog_max", options.BacklogMax).set("rate", options.Rate).set("time_limit_ms", options.TimeLimit)
	q.set("pattern", options.Pattern).set("fair", string(options.Fair))
	if options.KeyAffinity {
		q.set("mode", "key_affinity")
	}
	return q
}

// Enqueue adds a job to a queue, and waits for its commit. A full queue fails at once, with [CodeBacklogFull].
// Calls that overlap share a request, and have no order.
func (c *Client) Enqueue(ctx context.Context, queue string, payload []byte, options JobOptions) (Enqueued, error) {
	deadline := c.deadline()
	var enqueued Enqueued
	alone := func() (err error) {
		enqueued, err = c.enqueue(ctx, queue, payload, options, deadline)
		return err
	}
	if c.isTraced.Load() || len(payload) > lineBytesMax || !options.canJoin() {
		err := alone()
		return enqueued, err
	}
	path := pathOf(queue, "enqueue-many")
	result, err := c.joiner.join(ctx, joinedCall{
		lane:  path + "?" + strconv.FormatBool(options.Create),
		line:  func() []byte { return lineOf(options.message(queue, payload), options.Name) },
		alone: alone,
		together: func(ctx context.Context, callers []*caller) {
			c.sendJoined(ctx, request{path: path, query: query{}.set("create", options.Create), deadline: deadline}, callers)
		},
	})
	if result != nil && err == nil {
		enqueued = Enqueued{Outcome: result.Outcome, ID: result.ID}
	}
	return enqueued, err
}

// canJoin reports whether a request with several jobs has the same effect as the job's own request.
func (o *JobOptions) canJoin() bool {
	for name := range o.Headers {
		if strings.Contains(name, "=") {
			return false
		}
	}
	return !o.Replace && o.Window == 0 && o.Every == 0 && o.Cron == "" && o.Zone == ""
}

func (o *JobOptions) message(queue string, payload []byte) Message {
	return Message{
		Key: cmp.Or(o.Key, queue), Partition: o.Partition, Payload: payload, Headers: o.Headers,
		TTL: o.TTL, Priority: o.Priority, Delay: o.Delay, Due: o.Due,
	}
}

func (c *Client) enqueue(ctx context.Context, queue string, payload []byte, options JobOptions, deadline time.Time) (Enqueued, error) {
	q := query{}.set("name", options.Name).set("replace", options.Replace).set("window_ms", options.Window)
	q.set("delay_ms", max(options.Delay, 0)).set("due_ms", options.Due)
	q.set("every_ms", options.Every).set("cron", options.Cron).set("zone", options.Zone)
	q.set("key", options.Key).set("partition", options.Partition).set("ttl_ms", options.TTL).set("priority", options.Priority)
	q.set("create", options.Create)
	if err := q.addHeaders(options.Headers); err != nil {
		return Enqueued{}, err
	}
	return c.order(ctx, pathOf(queue, "enqueue"), q, payload, deadline)
}

// Cancel removes the job with this name, and ends its schedule. The outcome is "cancelled", "stopped", "running" or
// "missing". Only "cancelled" means that no worker has had the job.
func (c *Client) Cancel(ctx context.Context, queue, name string) (string, error) {
	result, err := c.order(ctx, pathOf(queue, "cancel"), query{}.set("name", name), nil, c.deadline())
	return result.Outcome, err
}

func (c *Client) order(ctx context.Context, path string, q query, body []byte, deadline time.Time) (Enqueued, error) {
	var result struct {
		Enqueued
		NextDueMs json.RawMessage `json:"next_due_ms"`
	}
	err := c.asProducer(ctx, deadline, 1, func(p *producer) error {
		return c.do(ctx, request{path: path, query: p.numbers(q), body: body, deadline: deadline, accept: into(&result)})
	})
	if result.Warning != "" {
		slog.Warn("broky: " + result.Warning)
	}
	result.nextDue = string(result.NextDueMs)
	return result.Enqueued, err
}

func pathOf(queue, verb string) string {
	return "groups/" + url.PathEscape(queue) + "/" + verb
}
