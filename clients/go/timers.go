package broky

import (
	"context"
	"sync"
	"time"
)

// tick is how much silence a pause of this process counts for.
const tick = 250 * time.Millisecond

// A watchdog limits the silence of a node. It counts ticks, because a paused process cannot hear the node.
type watchdog struct {
	onSilence func()
	mutex     sync.Mutex
	timer     *time.Timer
	left      time.Duration // of the limit, after the present tick; negative in the extra tick
	due       time.Time     // the end of the present tick; zero while the watchdog is stopped
}

func newWatchdog(limit time.Duration, onSilence func()) *watchdog {
	d := &watchdog{onSilence: onSilence}
	d.timer = time.AfterFunc(time.Hour, d.handleTick)
	d.reset(limit)
	return d
}

func (d *watchdog) reset(limit time.Duration) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.left = limit
	d.arm(min(limit, tick))
}

func (d *watchdog) stop() {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.due = time.Time{}
	d.timer.Stop()
}

func (d *watchdog) handleTick() {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	switch late := time.Since(d.due); {
	case d.due.IsZero() || late < 0:
		// A stop or a reset has overtaken this call.
	case d.left > 0:
		d.arm(min(d.left, tick))
	case d.left == 0 && late > tick:
		// After a pause, timers can run before the process reads its sockets.
		d.arm(tick)
	default:
		d.onSilence()
	}
}

func (d *watchdog) arm(step time.Duration) {
	d.left -= step
	d.due = time.Now().Add(step)
	d.timer.Reset(step)
}

// An alarm lets one goroutine sleep until another one has news.
type alarm chan struct{}

func newAlarm() alarm {
	return make(alarm, 1)
}

func (a alarm) ring() {
	select {
	case a <- struct{}{}:
	default:
	}
}

// wait returns at once when the alarm has rung since the last wait. It returns false when the context has ended.
func (a alarm) wait(ctx context.Context, limit time.Duration) bool {
	timer := time.NewTimer(limit)
	defer timer.Stop()
	select {
	case <-a:
	case <-ctx.Done():
	case <-timer.C:
	}
	return ctx.Err() == nil
}
