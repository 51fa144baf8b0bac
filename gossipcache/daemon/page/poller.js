// Repeat a request, and keep track of how old its result is.

const INTERVAL_MS = 2000;
const MAX_PAUSE_MS = 15000;
const GRACE_MS = 6000; // How long a result may be overdue before it counts as stale.

export class Poller {
  error = null; // Why the latest attempt failed.
  #load;
  #updatedAt = performance.now();
  #pauseMs = INTERVAL_MS;
  #attempt = new AbortController();

  // `load` receives an AbortSignal, after which it must not draw anything.
  constructor(load) {
    this.#load = load;
  }

  get ageSeconds() {
    return (performance.now() - this.#updatedAt) / 1000;
  }

  get isStale() {
    return this.error !== null || this.ageSeconds * 1000 > this.#pauseMs + GRACE_MS;
  }

  // Abandon the current request or pause, and load now.
  restart() {
    this.#attempt.abort();
  }

  // Forget the previous result, because `load` now fetches something else.
  reset() {
    this.error = null;
    this.#updatedAt = performance.now();
  }

  // Poll while the tab is visible. Within limits, the pause is `getBackoffFactor()` times as long as a load.
  async run({ getBackoffFactor = () => 0, onSettled }) {
    let previousMs = 0;
    for (;;) {
      if (this.#attempt.signal.aborted) previousMs = 0; // After a restart, we may be loading another view.
      this.#attempt = new AbortController();
      const { signal } = this.#attempt;
      const startedAt = performance.now();
      await this.#loadOnce(signal);
      if (signal.aborted) continue;
      onSettled();
      // One slow response is an accident, and only two in a row show that loading is expensive.
      const elapsedMs = this.error ? 0 : performance.now() - startedAt;
      const backoffMs = getBackoffFactor() * Math.min(elapsedMs, previousMs);
      this.#pauseMs = Math.min(Math.max(backoffMs, INTERVAL_MS), MAX_PAUSE_MS);
      previousMs = elapsedMs;
      await Promise.race([waitForAbort(signal), new Promise((resolve) => setTimeout(resolve, this.#pauseMs))]);
      if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
  }

  async #loadOnce(signal) {
    try {
      await Promise.race([this.#load(signal), waitForAbort(signal)]);
      if (!signal.aborted) this.reset();
    } catch (error) {
      if (!error.code) reportError(error); // A bug, which belongs in the browser's log.
      if (!signal.aborted) this.error = error;
    }
  }
}

function waitForAbort(signal) {
  return new Promise((resolve) => {
    if (signal.aborted) resolve();
    signal.addEventListener("abort", resolve);
  });
}
