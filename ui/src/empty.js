import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** What the Lines tab shows without lines: why the search finds none, or how to send the first ones. */
import { useEffect } from 'preact/hooks';
import { get, may, rfc3339ToNanos, tenant } from './api';
import { Icon } from './icons';
import { showsFeed } from './lines';
import { ViewLink } from './link';
import { useLoad } from './load';
import { Rejections, concerns, unknownDistributors, useRejections } from './rejections';
import { Failure } from './report';
import { copyToClipboard, query, refreshCount, utc, view } from './state';
import { SECOND, formatAgo, formatShort, now, resolveRange } from './time';
const POLL_INTERVAL_MS = 2000;
/** Finds out why the displayed search is empty, once it has covered its range. */
export function useEmptiness({ current, next }) {
    const state = current?.state.value;
    const isEmpty = showsFeed.value && !!state && !state.entries.length && state.hasOldest && !state.error;
    const { query: text, range } = view.value;
    const isSettled = isEmpty && !next && current?.query === query.value;
    const { value, error, isLoading } = useLoad(async (abort) => {
        if (!isEmpty)
            return undefined;
        // The previous explanation stays until the next search has ended.
        if (!isSettled)
            return new Promise(() => { });
        const params = { text, ...resolveRange(range) };
        return get('api/v1/search/explanation', abort, params);
    }, [isEmpty, isSettled, text, range]);
    const rejections = useRejections(isEmpty, [text, range]);
    const isNewStore = showsFeed.value && value?.reasons[0]?.kind === 'no_logs' && may('write');
    useEffect(() => {
        // A refresh would abort the request for the rejections, which waits for members that hang.
        if (!isNewStore || rejections.isLoading)
            return;
        const timer = setInterval(() => document.hidden || refreshCount.value++, POLL_INTERVAL_MS);
        return () => clearInterval(timer);
    }, [isNewStore, rejections.isLoading]);
    // The first line may have come by the live tail, before its labels were known.
    useEffect(() => (isNewStore ? () => void refreshCount.value++ : undefined), [isNewStore]);
    const reasons = isLoading ? undefined : value?.reasons;
    return { reasons, error, isComplete: value?.is_complete ?? true, rejections, isNewStore };
}
export function NoResults({ state, emptiness }) {
    if (state.error || (state.interruption?.message && !state.searched))
        return null;
    if (state.loading || state.interruption)
        return _jsx("p", { class: "empty muted", children: "No matching lines so far." });
    const { reasons, error, isComplete, rejections } = emptiness;
    const { query: text, range } = view.value;
    // If the search has matches elsewhere, those are the ones to show.
    const hasMatches = reasons?.some(({ kind }) => kind === 'outside_range');
    return (_jsxs("div", { class: "empty no-results", children: [_jsx("h2", { children: text.trim() ? 'No lines match in this time range' : 'No logs in this time range' }), _jsx(Failure, { name: "The reason", error: error }), _jsxs("ul", { "aria-label": "Reasons", "aria-busy": !reasons && !error, children: [!reasons && !error && _jsx("li", { class: "muted", children: "Finding out why\u2026" }), reasons?.map((reason) => (_jsxs("li", { children: [reason.message, " ", !(hasMatches && reason.kind === 'empty_range') && _jsx(Remedy, { reason: reason })] }, reason.message))), reasons && !isComplete && (_jsxs("li", { class: "muted", children: ["There was no time to check everything.", ' ', range.from !== 'now-7d' && (_jsx(ViewLink, { change: { range: { from: 'now-7d', to: 'now' } }, children: "Search the last 7 days" }))] }))] }), _jsx(RejectionNotice, { loaded: rejections, search: text })] }));
}
function Remedy({ reason: { kind, search, time } }) {
    if (time) {
        const at = BigInt(rfc3339ToNanos(time));
        return (_jsxs(ViewLink, { change: { range: rangeAround(at), ...(kind === 'empty_range' && { query: '' }) }, children: ["Go to the nearest, ", formatShort(at, utc.value), at < now() && ` (${formatAgo(at)})`] }));
    }
    if (search === undefined)
        return null;
    return (_jsx(ViewLink, { change: { query: search }, children: kind === 'spelling' ? _jsx("code", { children: search }) : search ? 'Search without it' : 'Show all logs' }));
}
/** Returns a range of a day that begins or ends near `at`, on the side away from the current range. */
function rangeAround(at) {
    const day = 86400n * SECOND;
    const margin = 60n * SECOND;
    if (at < resolveRange(view.value.range).start)
        return { from: String(at - day), to: String(at + margin) };
    return { from: String(at - margin), to: at < now() && at + day > now() ? 'now' : String(at + day) };
}
/** Shows the rejections that concern `search`. The others get one line. */
function RejectionNotice({ loaded: { value, error }, search, }) {
    const relevant = value?.rejections.filter((rejection) => concerns(rejection, search)) ?? [];
    if (relevant.length)
        return (_jsxs("section", { class: "rejected", "aria-label": "Rejected pushes", children: [_jsx("h2", { children: "The server has rejected logs in the last hour" }), _jsx(Rejections, { rejections: relevant, isPartial: !!value?.unknown_distributors })] }));
    if (!value?.rejections.length)
        return _jsx(Failure, { name: "Rejected pushes", error: error ?? unknownDistributors(value) });
    return (_jsxs("p", { class: "other-rejections muted", children: [_jsx(ViewLink, { change: { tab: 'status', query: '' }, children: "Status" }), " lists pushes that were rejected in the last hour."] }));
}
/** Welcome screen for an empty store. */
export function Welcome({ emptiness }) {
    const baseUrl = new URL('../', import.meta.url).href;
    // The tenant may come from a link, and must not end up as a command in the reader's shell.
    const tenantHeader = /^[\w.-]+$/.test(tenant.value) ? ` -H 'X-Scope-OrgID: ${tenant.value}'` : '';
    const command = `curl ${baseUrl}loki/api/v1/push${tenantHeader} \\
  -H 'Content-Type: application/json' -d '{"streams": [{
  "stream": {"app": "hello"}, "values": [["'$(date +%s%N)'", "the first line"]]}]}'`;
    return (_jsx("main", { class: "single", children: _jsxs("div", { class: "empty welcome", children: [_jsx(RejectionNotice, { loaded: emptiness.rejections, search: "" }), _jsx("h2", { children: emptiness.rejections.value?.rejections.length
                        ? 'No logs are stored yet'
                        : 'Skald is ready to receive logs' }), tenant.value && (_jsxs("p", { children: ["The tenant ", _jsx("b", { children: tenant.value }), " has no logs. If you expected some, check its name."] })), _jsx("p", { children: "Push a test line, and it will appear here:" }), _jsx("pre", { tabIndex: 0, children: command }), _jsxs("button", { class: "primary", onClick: () => copyToClipboard(command, 'Command'), children: [_jsx(Icon, { name: "copy" }), "Copy command"] }), _jsxs("p", { class: "muted", children: ["Point Promtail, Alloy, Fluent Bit, Vector or OpenTelemetry at ", _jsxs("code", { children: [baseUrl, "loki/api/v1/push"] }), " or", ' ', _jsxs("code", { children: [baseUrl, "otlp/v1/logs"] }), ". To explore sample data, run ", _jsx("code", { children: "skald demo" }), ". For your own files, run ", _jsx("code", { children: "skald view PATH" }), "."] })] }) }));
}
