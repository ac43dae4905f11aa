import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The Lines tab: starts a feed for each view, follows it, and replaces it with the next one. */
import { computed, signal, useSignal } from '@preact/signals';
import { useLayoutEffect } from 'preact/hooks';
import { isReachable, labelNames, offline, request, tenant } from './api';
import { NoResults } from './empty';
import { Feed } from './feed';
import { usePageWarnings } from './load';
import { matchAllSelector } from './logql';
import { SearchProgress } from './progress';
import { Failure } from './report';
import { Rows } from './rows';
import { following, isMetric, navigate, nextPaint, oldestFirst, query, refreshCount, view } from './state';
import { SECOND, isLive, now, parseTime, resolveRange } from './time';
import { translate } from './translation';
import { DEFAULT_RANGE } from './view';
const RECONNECT_DELAY_MS = 2000;
const RETRY_DELAY_MS = 5000;
export const showsFeed = computed(() => view.value.tab === 'lines' && !view.value.sort && !isMetric.value);
/** Stream label names. Tail responses mix labels and fields, and this set separates them. */
let streamLabels = new Set();
/** Why it is not known whether the selector of the empty search matches all streams, or empty. */
const selectorError = signal('');
/** Also corrects the selector of the empty search, if it may miss streams or be why a query was rejected. */
async function loadLabelNames(wasRejected = false) {
    const end = now();
    const start = end - 30n * 86400n * SECOND;
    const [names, missesStreams] = await Promise.all([
        labelNames(start, end).catch(() => undefined),
        // A stream gets a `service_name` on ingestion by default.
        request('loki/api/v1/labels', { query: '{service_name=""}', start, end })
            .then(async (response) => (await response.json()).data?.length > 0)
            .catch(() => true),
    ]);
    streamLabels = new Set(names);
    try {
        if (wasRejected || missesStreams || !names || (names.length && !streamLabels.has('service_name')))
            matchAllSelector.value = (await translate('')).query;
        selectorError.value = '';
    }
    catch (error) {
        selectorError.value = error.message;
    }
}
/** Starts fetching the log lines for the current view. */
function startSearch() {
    const { range, at } = view.value;
    const feed = new Feed(query.value, resolveRange(range), isLive(range) && !at, () => streamLabels);
    return { feed, started: feed.start(at ? parseTime(at, now()) : undefined) };
}
let initialSearch;
/** Starts the search that `useFeeds` will take over. Resolves when it has something to display. */
export const startInitialSearch = () => (initialSearch = startSearch()).started;
export function useFeeds() {
    const feed = useSignal(initialSearch?.feed.state.value.entries.length ? initialSearch.feed : undefined);
    const nextFeed = useSignal(undefined);
    const error = useSignal('');
    const { range, at } = view.value;
    // A layout effect runs before the effects of child components, so this request is sent first.
    useLayoutEffect(() => {
        // Other views report their own errors.
        if (!showsFeed.value)
            return void (error.value = '');
        const live = isLive(range) && !at;
        const { feed: next, started } = initialSearch ?? startSearch();
        initialSearch = undefined;
        let cancelled = false;
        nextFeed.value = feed.value === next ? undefined : next;
        const search = async () => {
            await started;
            const { entries, error: queryError } = next.state.value;
            // The selector of the empty search may be why nothing was found.
            if (!cancelled && !entries.length && !queryError)
                await loadLabelNames();
            if (cancelled)
                return;
            nextFeed.value = undefined;
            if (offline.value && feed.value)
                return;
            error.value = queryError;
            if (next.wasUnavailable)
                setTimeout(() => !cancelled && refreshCount.value++, RETRY_DELAY_MS);
            if (queryError && feed.value)
                return;
            if (feed.value !== next)
                feed.value?.close();
            feed.value = next;
            if ((!streamLabels.size || selectorError.value) && (entries.length || queryError)) {
                await nextPaint();
                await loadLabelNames(queryError.includes('required'));
            }
            if (live && following.value && !cancelled && !queryError)
                next.follow(() => void reconnect());
        };
        /** Handles a closed tail: either it reached the server's maximum duration or the server is down. */
        const reconnect = async () => {
            if (!(await isReachable()))
                offline.value = true;
            else if (!next.atNewest)
                next.markStale();
            else
                setTimeout(() => !cancelled && refreshCount.value++, RECONNECT_DELAY_MS);
        };
        void search();
        return () => {
            cancelled = true;
            // The displayed feed stays usable until its successor has loaded.
            if (feed.value !== next)
                return next.close();
            next.stopFollowing();
            next.stop();
        };
    }, [showsFeed.value, query.value, range.from, range.to, at, refreshCount.value, tenant.value]);
    return { current: feed.value, next: nextFeed.value, error: error.value };
}
export function jumpToNewest() {
    const { at, range } = view.value;
    if (at || !isLive(range))
        navigate({ range: DEFAULT_RANGE });
    else
        refreshCount.value++;
}
export function Lines({ feeds: { current, next, error }, emptiness }) {
    const latest = next ?? current;
    const { at, order } = view.value;
    usePageWarnings(current?.pager.warnings.value);
    if (error && !current?.state.value.entries.length)
        return _jsx("p", { class: "empty", children: "The query failed. See the error below the search field." });
    return (_jsxs(_Fragment, { children: [latest && _jsx(SearchProgress, { feed: latest }, latest), error && _jsx(Failure, { name: "Lines", error: "the search failed, and these are from the previous one", isStale: true }), _jsx(Failure, { name: "Live tail", error: current?.state.value.tailError, isStale: true }), _jsx(Failure, { name: "Whether all streams are searched", error: selectorError.value }), !current ? (_jsx("p", { class: "empty muted", children: "Loading\u2026" })) : current.state.value.entries.length ? (_jsx(Rows, { feed: current, order: order === 'oldest' || oldestFirst.value ? 'oldest' : 'newest', target: at, onJumpToNewest: jumpToNewest })) : (_jsx(NoResults, { state: current.state.value, emptiness: emptiness }))] }));
}
