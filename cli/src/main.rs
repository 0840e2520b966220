//! The `broky` binary.

/// Uses mimalloc, which keeps freed buffers for reuse. The system's allocator returns large buffers to the kernel at
/// once. The kernel must then zero new pages for each batch, which takes a tenth of a core under load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    broky_cli::main()
}
