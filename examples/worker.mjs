// A worker without a library, for Node 18 or later: node worker.mjs GROUP
const nodes = (process.env.BROKY_SERVER ?? "127.0.0.1:7400").split(",");

// Any node serves any call. After a failure, the next one gets the same call.
async function post(path) {
  for (;; nodes.push(nodes.shift())) {
    const url = `http://${nodes[0]}/v1/groups/${process.argv[2]}/${path}`;
    const answer = await fetch(url, { method: "POST", signal: AbortSignal.timeout(15_000) })
      .then((response) => response.json()).catch((error) => ({ retry: true, reason: error.message }));
    if (answer.reason) console.error(`${nodes[0]}: ${answer.reason}`);
    if (!answer.retry) return answer;
    await new Promise((resolve) => setTimeout(resolve, 200));
  }
}

async function work(job) {
  console.log(job.payload);
}

for (;;) {
  const { jobs, gaps } = await post("take?max=10&wait_ms=10000");
  if (!jobs) process.exit(1);
  if (gaps.length) console.error("jobs are lost:", gaps);
  await Promise.all(jobs.map((job) => work(job).then(
    () => post(`ack?receipt=${job.receipt}`),
    (error) => post(`nack?${new URLSearchParams({ receipt: job.receipt, error })}`))));
}
