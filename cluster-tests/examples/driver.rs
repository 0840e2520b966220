//! The Rust worker of `scripts/check workers`, which describes the jobs. It has the input and output of the programs in
//! `cluster-tests/checks/clients/drivers`, but only two calls: the first line is `work`, and the second one is `stop`.

#![expect(clippy::print_stdout, reason = "the check reads the events")]

use std::path::Path;
use std::time::Duration;

use broky_client::{Client, HandlerError, Task};
use serde_json::{Value, from_value, json};

const PAUSE: Duration = Duration::from_millis(100);

/// Reports that the worker has dropped the handler of this call.
struct Told(Option<Value>);

// With one thread, a handler that blocks also stops the extensions.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), HandlerError> {
    let call = next_call()?;
    let id = field(&call, "/id");
    let client = Client::connect(from_value::<Vec<String>>(field(&call, "/client/servers"))?).await?;
    let stop = async {
        if let Ok(Ok(stop)) = tokio::task::spawn_blocking(next_call).await {
            emit(&field(&stop, "/id"), "result", &Value::Null);
        }
    };
    let queue: String = from_value(field(&call, "/key"))?;
    let concurrency = from_value(field(&call, "/options/concurrency"))?;
    match client.work(queue, concurrency, move |job| handle(field(&call, "/id"), job)).until(stop).await {
        Ok(()) => emit(&id, "result", &Value::Null),
        Err(error) => emit(&id, "failure", &json!({ "reason": error.to_string() })),
    }
    Ok(())
}

async fn handle(id: Value, job: Task) -> Result<(), HandlerError> {
    let payload = str::from_utf8(job.payload())?;
    emit(&id, "run", &json!({ "payload": payload, "attempt": job.attempt() }));
    match payload.split(' ').collect::<Vec<_>>().as_slice() {
        ["sleep", ms, ..] => tokio::time::sleep(Duration::from_millis(ms.parse()?)).await,
        ["fail", ..] => return Err("no luck".into()),
        ["crash", ..] => rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)?,
        [action @ ("wait" | "hang" | "block"), gate, ..] => {
            let file = Path::new(&std::env::var("GATES")?).join(gate);
            let mut told = Told((*action == "wait").then(|| id.clone()));
            while !file.exists() {
                if *action == "block" {
                    std::thread::sleep(PAUSE);
                } else {
                    tokio::time::sleep(PAUSE).await;
                }
            }
            told.0.take();
        }
        _ => {}
    }
    emit(&id, "done", &json!(payload));
    Ok(())
}

impl Drop for Told {
    fn drop(&mut self) {
        self.0.iter().for_each(|id| emit(id, "told", &Value::Null));
    }
}

fn next_call() -> Result<Value, HandlerError> {
    Ok(serde_json::from_str(&std::io::stdin().lines().next().ok_or("the input has ended")??)?)
}

fn field(call: &Value, path: &str) -> Value {
    call.pointer(path).cloned().unwrap_or_default()
}

fn emit(id: &Value, kind: &str, value: &Value) {
    println!("{}", json!({ "id": id, "kind": kind, "value": value }));
}
