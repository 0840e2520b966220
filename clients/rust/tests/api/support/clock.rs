//! Virtual time for tests about time limits.

use std::time::Duration;

const TICK: Duration = Duration::from_millis(1);
/// The real pause for each tick. It limits the speed of the clock, because the kernel works in real time.
const REAL_PAUSE: Duration = Duration::from_micros(300);

/// Makes the test's clock advance only while all tasks wait. So a busy machine causes no timeout.
///
/// A paused tokio clock jumps to its next timer, even while bytes are in a socket. The ticks keep each jump short.
///
/// The test must have one thread, and no group member, because members also read the real clock.
pub(crate) fn use_virtual_time() {
    tokio::time::pause();
    tokio::spawn(async {
        loop {
            tokio::time::sleep(TICK).await;
            std::thread::sleep(REAL_PAUSE);
        }
    });
}
