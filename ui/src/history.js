/** The search history, newest first. It is stored in `localStorage`, which all browser tabs share. */
import { signal } from '@preact/signals';
const KEY = 'searchHistory';
const MAX_SEARCHES = 50;
const MAX_SEARCH_LENGTH = 4096;
function load() {
    try {
        return JSON.parse(localStorage.getItem(KEY) ?? '[]').filter((text) => typeof text === 'string');
    }
    catch {
        return [];
    }
}
export const searchHistory = signal(load());
addEventListener('storage', () => (searchHistory.value = load()));
function store(searches) {
    searchHistory.value = searches;
    try {
        localStorage.setItem(KEY, JSON.stringify(searches));
    }
    catch {
        // If the storage is full, the history lasts until the page is closed.
    }
}
export function addToHistory(text) {
    if (!text || text.length > MAX_SEARCH_LENGTH)
        return;
    store([text, ...searchHistory.value.filter((other) => other !== text)].slice(0, MAX_SEARCHES));
}
export const clearHistory = () => store([]);
/** Steps through the history as a shell does. Stepping past the newest search restores the draft. */
export class HistoryCursor {
    texts = [];
    index = 0;
    /** Returns the search that is `step` older than `current`, if there is one. */
    move(current, step) {
        if (current !== this.texts[this.index])
            this.reset();
        if (!this.texts.length)
            this.texts = [current, ...searchHistory.value.filter((text) => text !== current)];
        const text = this.texts[this.index + step];
        if (text !== undefined)
            this.index += step;
        if (!this.index)
            this.reset();
        return text;
    }
    reset() {
        this.texts = [];
        this.index = 0;
    }
}
