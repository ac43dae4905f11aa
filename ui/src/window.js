/**
 * Chooses the length of the time window that each request of a search covers.
 *
 * The server reports nothing until a query is complete. Searching a range in consecutive windows yields results and
 * progress after each of them, and keeps every request well below the query timeout. `skald query` applies the same
 * rules, in `crates/programs/cli/src/pagination/window.rs`.
 */
/** The default time range, which therefore takes one request. */
const INITIAL_LENGTH_MS = 3600_000;
const MIN_LENGTH_MS = 1000;
/** Just below Loki's default `max_query_length`. */
const MAX_LENGTH_MS = 30 * 86400_000;
const TARGET_RESPONSE_MS = 1500;
/** Without a minimum, windows would hardly grow if every response took almost the target time. */
const MIN_GROWTH = 1.25;
const MAX_GROWTH = 8;
const TIMEOUT_DIVISOR = 8;
/** After this many slow responses in a row, the time is taken to be a fixed cost per request. */
const MAX_SLOW_RESPONSES = 3;
const clamp = (value, min, max) => Math.min(Math.max(value, min), max);
/** Adapts the window length to the response times. Performs no I/O. All durations are in milliseconds. */
export class WindowSizer {
    length = INITIAL_LENGTH_MS;
    /** Exceeds `TARGET_RESPONSE_MS` while the server cannot meet that for any length. */
    target = TARGET_RESPONSE_MS;
    /** The times of the latest consecutive responses that missed the target. */
    slowResponses = [];
    /** What remains of the last window that timed out. Windows do not grow within it. */
    timedOut = 0;
    /** Returns the length of the next window, which is at most the `remaining` length of the range. */
    nextLength(remaining) {
        // A short remainder is not worth a request of its own.
        const longest = Math.min(1.5 * this.length, MAX_LENGTH_MS);
        return remaining <= longest ? remaining : Math.round(this.length);
    }
    /** Records that the server searched a whole window in `elapsed`. */
    recordResponse(elapsed) {
        this.adjustTarget(elapsed);
        this.timedOut = Math.max(0, this.timedOut - this.length);
        const ratio = this.target / elapsed;
        let factor = 1;
        if (elapsed > this.target)
            factor = Math.min(ratio, 0.5);
        else if (!this.timedOut)
            factor = clamp(ratio, MIN_GROWTH, MAX_GROWTH);
        this.length = clamp(this.length * factor, MIN_LENGTH_MS, MAX_LENGTH_MS);
    }
    /** Records that the request for a window of `length` timed out. */
    recordTimeout(length) {
        this.timedOut = length;
        this.length = Math.max(length / TIMEOUT_DIVISOR, MIN_LENGTH_MS);
    }
    /**
     * Raises the target if shrinking does not help. Otherwise, a server with a high latency would be asked for ever
     * shorter windows, and the search would never end.
     */
    adjustTarget(elapsed) {
        if (elapsed <= TARGET_RESPONSE_MS)
            this.target = TARGET_RESPONSE_MS;
        if (elapsed <= this.target) {
            this.slowResponses = [];
            return;
        }
        this.slowResponses.push(elapsed);
        if (this.slowResponses.length === MAX_SLOW_RESPONSES) {
            this.target = 2 * Math.min(...this.slowResponses);
            this.slowResponses = [];
        }
    }
}
