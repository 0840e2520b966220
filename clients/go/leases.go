package broky

import (
	"context"
	"encoding/json"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// extendMax is the longest period, because an update of the group can shorten its ack deadline.
const extendMax = 5 * time.Second

// leases extends the deadlines of all jobs of a worker, with one request in each period.
type leases struct {
	client     *Client
	queue      string
	membership *membership
	onError    func(error)
	held       sync.Map      // each receipt, with the channel that learns of the job's loss
	arriving   atomic.Uint64 // the sequence of a take whose answer has arrived in part, or zero
	period     atomic.Int64  // a time.Duration
	due        alarm         // ends the period early
	cancel     context.CancelFunc
	ended      chan struct{}
}

// keepLeases extends jobs until close is called.
func keepLeases(ctx context.Context, client *Client, queue string, membership *membership, onError func(error)) *leases {
	l := &leases{client: client, queue: queue, membership: membership, onError: onError, due: newAlarm(), ended: make(chan struct{})}
	l.period.Store(int64(extendMax))
	ctx, l.cancel = context.WithCancel(context.WithoutCancel(ctx))
	go l.keep(ctx)
	return l
}

func (l *leases) close() {
	l.cancel()
	<-l.ended
}

// hold extends a job until its release. The result gets the error with which a node refuses that.
func (l *leases) hold(receipt string) <-chan error {
	lost := make(chan error, 1)
	l.held.Store(receipt, lost)
	return lost
}

func (l *leases) release(receipt string) {
	l.held.Delete(receipt)
}

func (l *leases) receipts() []string {
	receipts := []string{}
	l.held.Range(func(receipt, _ any) bool {
		receipts = append(receipts, receipt.(string))
		return true
	})
	return receipts
}

func (l *leases) setDeadline(ackDeadline time.Duration) {
	if period := int64(min(ackDeadline/3, extendMax)); period < l.period.Swap(period) {
		l.due.ring()
	}
}

func (l *leases) keep(ctx context.Context) {
	defer close(l.ended)
	for l.due.wait(ctx, l.membership.hurried(time.Duration(l.period.Load()))) {
		sequence := l.arriving.Load()
		if receipts := l.receipts(); len(receipts) > 0 || sequence > 0 {
			l.extend(ctx, receipts, sequence)
		}
	}
}

func (l *leases) extend(ctx context.Context, receipts []string, sequence uint64) {
	if len(receipts) > takeMax {
		l.extendHalves(ctx, receipts, sequence)
		return
	}
	var result struct {
		Stale []string `json:"stale"`
	}
	r := request{path: pathOf(l.queue, "extend"), query: query{}.set("member", l.membership.member()).set("sequence", sequence)}
	r.body, _ = json.Marshal(receipts) // strings cannot fail
	// A frozen node must not use up a short deadline.
	r.silence = min(max(time.Duration(l.period.Load()), hurry), attemptTimeout)
	r.accept = func(a answer) *Error {
		if json.Unmarshal(a.body, &result) != nil || a.status != http.StatusOK {
			return a.failure()
		}
		return nil
	}
	switch err := l.client.do(ctx, r); {
	case err == nil || ctx.Err() != nil:
	case isRetryable(err):
		l.onError(err)
	case Is(err, CodeMalformed) && len(receipts) > 1:
		// One receipt of an earlier cluster makes the node refuse all of them.
		l.extendHalves(ctx, receipts, sequence)
	case len(result.Stale) > 0:
		l.lose(result.Stale, err)
	default:
		l.lose(receipts, err)
	}
}

func (l *leases) extendHalves(ctx context.Context, receipts []string, sequence uint64) {
	l.extend(ctx, receipts[:len(receipts)/2], sequence)
	l.extend(ctx, receipts[len(receipts)/2:], sequence)
}

func (l *leases) lose(receipts []string, err error) {
	for _, receipt := range receipts {
		if lost, ok := l.held.LoadAndDelete(receipt); ok {
			lost.(chan error) <- err
		}
	}
}
