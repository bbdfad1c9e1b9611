// Calls the process that serves the console, with the token that the user signed in with.

/** Fetch `path`. If the server rejects the request, throw an Error with its message and HTTP `status`. */
export async function call(path, { headers, ...options } = {}) {
  const token = sessionStorage.getItem("token");
  const response = await fetch(path, { ...options, headers: { ...headers, ...(token ? { Authorization: `Bearer ${token}` } : {}) } });
  if (response.ok) return response;
  const { error, problem = error?.message ?? `HTTP status ${response.status}` } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(problem), { status: response.status });
}

export const problemOf = (error) => (error.status ? error.message : "The server is not responding.");

/** Yield the JSON of a response's server-sent events, as a non-empty array for each read from the network. */
export async function* eventBatches(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    const batch = events.filter((event) => event.startsWith("data: ")).map((event) => JSON.parse(event.slice("data: ".length)));
    if (batch.length) yield batch;
  }
}
