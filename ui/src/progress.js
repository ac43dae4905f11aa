import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The bar above the log lines that shows how far a slow search has got, and stops or continues it. */
import { useSignal } from '@preact/signals';
import { useEffect } from 'preact/hooks';
import { utc } from './state';
import { formatShort } from './time';
/** A quicker search shows no bar, which would only flicker and shift the lines. */
const SHOW_DELAY_MS = 500;
const TITLES = {
    stopped: 'Search stopped.',
    timeout: 'Search timed out.',
    error: 'Search failed.',
};
export function SearchProgress({ feed }) {
    const { loading, interruption, searched } = feed.state.value;
    const isUnfinished = loading !== '' || interruption !== undefined;
    // Resetting is delayed too, so that the bar stays visible from one page to the next.
    const isSlow = useSignal(false);
    useEffect(() => {
        const timer = setTimeout(() => (isSlow.value = isUnfinished), SHOW_DELAY_MS);
        return () => clearTimeout(timer);
    }, [isUnfinished]);
    if (!interruption && !(loading && isSlow.value))
        return null;
    const percent = searched ? percentage(searched, feed.span) : 0;
    return (_jsxs("section", { class: "search-progress", "aria-label": "Search progress", children: [_jsx("progress", { max: 100, value: percent, "aria-label": "Time range searched" }), _jsxs("p", { children: [_jsx("strong", { role: "status", children: interruption ? TITLES[interruption.reason] : 'Searching…' }), ' ', searched
                        ? `Covered ${formatSpan(searched)}, ${percent}% of the time range.`
                        : 'No part of the time range is covered yet.', ' ', _jsx("span", { class: "muted", children: interruption?.message })] }), _jsx("button", { class: "primary", onClick: () => (interruption ? feed.resume() : feed.stop()), children: interruption ? 'Continue' : 'Stop' })] }));
}
const formatSpan = ({ start, end }) => `${formatShort(start, utc.value)} – ${formatShort(end, utc.value)}`;
/** Returns how much of `range` lies in `searched`, rounded down. A live search extends beyond `range`. */
function percentage(searched, range) {
    const end = searched.end < range.end ? searched.end : range.end;
    return Math.max(0, Number((100n * (end - searched.start)) / (range.end - range.start)));
}
