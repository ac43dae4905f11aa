import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The context panel: the lines around one line from the same writer in its stream, oldest first, beside the search. */
import { useEffect, useMemo } from 'preact/hooks';
import { fetchEntries } from './api';
import { Feed } from './feed';
import { Icon } from './icons';
import { ViewLink } from './link';
import { usePageWarnings } from './load';
import { filterBy, parseQuery, streamQuery } from './logql';
import { SearchProgress } from './progress';
import { Pending } from './report';
import { Rows, closeContext } from './rows';
import { navigate, query, view } from './state';
import { plainText } from './terminal';
import { SECOND, now, parseTime } from './time';
import { writerPairs } from './writer';
/** How far the context reaches before and after its line. */
const MARGIN = 86400n * SECOND;
/** The same when the context replaces the search. */
const FULL_VIEW_MARGIN = 3600n * SECOND;
/** Fetches a tailed entry again, to learn which of its fields are stream labels. */
export async function categorize(entry) {
    if (!entry.isTailed)
        return entry;
    const start = BigInt(entry.ts);
    const request = {
        query: query.value,
        start,
        end: start + 1n,
        limit: 1000,
        direction: 'forward',
        cursor: '',
    };
    const { entries } = await fetchEntries(request);
    const labels = Object.entries({ ...entry.stream, ...entry.fields });
    const isSame = ({ line, stream, fields }) => line === entry.line && labels.every(([name, value]) => (fields[name] ?? stream[name]) === value);
    return entries.find(isSame) ?? entry;
}
/** Returns the query for the lines of the pod or file that wrote `entry`. */
export function contextQuery({ stream, metadata }) {
    return writerPairs(metadata).reduce((text, [name, value]) => filterBy(text, { name, value, isLabel: false }), streamQuery(stream, query.value));
}
export async function showContext(entry) {
    // The panel names the streams that it shows, also if they are a guess.
    const categorized = await categorize(entry).catch(() => entry);
    navigate({ context: contextQuery(categorized), contextAt: entry.ts });
}
export function ContextPanel() {
    const { context, contextAt } = view.value;
    const at = parseTime(contextAt, 0n) ?? MARGIN;
    const feed = useMemo(() => new Feed(context, { start: at - MARGIN, end: at + MARGIN }, false, () => new Set()), [context, at]);
    useEffect(() => {
        void feed.start(at);
        return () => feed.close();
    }, [feed]);
    const loadNewer = () => {
        feed.markStale();
        void feed.loadNewer();
    };
    const { entries, hasNewest, loading, error, interruption } = feed.state.value;
    usePageWarnings(feed.pager.warnings.value);
    const labels = plainText(parseQuery(context)
        .filters.map(({ text }) => text)
        .join(' '));
    const range = { from: String(at - FULL_VIEW_MARGIN), to: String(at + FULL_VIEW_MARGIN) };
    return (_jsxs("aside", { class: "context", "aria-label": "Context", children: [_jsxs("div", { class: "toolbar", children: [_jsx("h2", { children: "Context" }), _jsx("code", { class: "muted", title: labels, children: labels }), _jsx(ViewLink, { change: { query: context, tab: 'lines', range, at: contextAt, order: 'oldest' }, children: "Search this stream" }), _jsx("button", { class: "tool", title: "Close the context", "aria-label": "Close the context", onClick: closeContext, children: _jsx(Icon, { name: "close" }) })] }), _jsx(SearchProgress, { feed: feed }, feed), entries.length ? (_jsx(Rows, { feed: feed, order: "oldest", target: contextAt, isContext: true })) : error || loading ? (_jsx(Pending, { error: error, retry: () => void feed.start(at) })) : (!interruption && _jsx("p", { class: "empty", children: "This stream has no lines around that time." })), hasNewest && feed.span.end > now() && (_jsx("button", { class: "link end", onClick: loadNewer, children: "Look for newer lines" }))] }));
}
