//! Handles damaged files that make the database panic.
//!
//! redb trusts the structure of its files, so some damage makes it panic. An operator needs an error that names the
//! file instead. When panics unwind, [`guarded`] turns the panic into `None`. When they abort, as in a release build,
//! the panic hook prints the error. Then it ends the process with the exit code for a bad configuration.

use std::cell::RefCell;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Once;

/// The exit code for a bad configuration: `EX_CONFIG` of sysexits.h.
const EXIT_CONFIG: i32 = 78;

thread_local! {
    /// The file that this thread is opening.
    static OPENING: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Runs `open`. Returns `None` when `open` panics. The panic also drops the half-open database, so no other code sees
/// it.
pub(super) fn guarded<T>(path: &Path, open: impl FnOnce() -> T) -> Option<T> {
    HOOK.call_once(install);
    OPENING.set(Some(path.to_owned()));
    let result = catch_unwind(AssertUnwindSafe(open)).ok();
    OPENING.set(None);
    result
}

fn install() {
    let others = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let opening = OPENING.try_with(|opening| opening.borrow().clone()).ok().flatten();
        match opening {
            Some(path) if cfg!(panic = "abort") => {
                tracing::error!(path = %path.display(), %panic, "a control database is damaged");
                let words =
                    format!("broky: {} is no control database of broky, or damaged; move it away", path.display());
                // Do not use `eprintln!` here: it panics when stderr fails.
                let _ = writeln!(std::io::stderr(), "{words}");
                std::process::exit(EXIT_CONFIG);
            }
            Some(_) => {}
            None => others(panic),
        }
    }));
}
