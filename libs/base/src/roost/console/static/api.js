// Calls the process that serves the console, with the token that the user signed in with.

/** A failed call. `status` is 0 if there was no response. `field` names the setting at fault, if the server says so. */
export class CallError extends Error {
  constructor(message, status = 0, field = "", code = "") {
    super(message);
    this.status = status;
    this.field = field;
    this.code = code;
  }
}

/** Return what the user signed in with: a pasted key, which lasts as long as the tab, or the token of a sign-in link. */
export const savedToken = () => sessionStorage.getItem("token") ?? localStorage.getItem("token");

/** @returns {never} */
function notResponding() {
  throw new CallError("The server is not responding.");
}

/**
 * Fetch `path`. Throws CallError.
 * @param {string} path
 * @param {RequestInit} [options]
 */
export async function call(path, options = {}) {
  const token = savedToken();
  const headers = { ...options.headers, ...(token ? { Authorization: `Bearer ${token}` } : {}) };
  const response = await fetch(path, { ...options, headers }).catch(notResponding);
  if (response.ok) return response;
  const { error, problem = error?.message ?? `HTTP status ${response.status}` } = await response.json().catch(() => ({}));
  throw new CallError(problem, response.status, error?.param ?? "", error?.code ?? "");
}

/** Describe an error for the user. Anything but a CallError is a bug in these scripts. */
export function problemOf(error) {
  if (error instanceof CallError) return error.message;
  console.error(error);
  return `The console has a bug; please report it. ${error}`;
}

/** Yield the JSON of a response's server-sent events, as a non-empty array for each read from the network. */
export async function* eventBatches(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read().catch(notResponding);
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    const batch = events.filter((event) => event.startsWith("data: ")).map((event) => JSON.parse(event.slice("data: ".length)));
    if (batch.length) yield batch;
  }
}
