/** The view: everything that a link restores, and its URL parameters. */
const LOG_TABS = ['lines', 'errors', 'chart', 'patterns', 'compare', 'cost'];
const OTHER_PAGES = ['runs', 'alerts', 'status'];
export const DEFAULT_RANGE = { from: 'now-1h', to: 'now' };
const text = (name) => ({
    read: (params) => params.get(name) ?? '',
    write: (value) => (value ? [[name, value]] : []),
});
const list = (name) => ({
    read: (params) => params.getAll(name),
    write: (values) => values.map((value) => [name, value]),
});
const range = {
    read: (params) => ({ from: params.get('from') ?? DEFAULT_RANGE.from, to: params.get('to') ?? DEFAULT_RANGE.to }),
    write: ({ from, to }) => from === DEFAULT_RANGE.from && to === DEFAULT_RANGE.to ? [] : Object.entries({ from, to }),
};
const tab = {
    read(params) {
        const name = params.get('tab') === 'store' ? 'status' : params.get('tab');
        return [...LOG_TABS, ...OTHER_PAGES].find((tab) => tab === name) ?? 'lines';
    },
    write: (value) => (value === 'lines' ? [] : [['tab', value]]),
};
const PARAMETERS = {
    /** Raw text of the search field. Empty matches all logs. */
    query: text('query'),
    range,
    tab,
    /** Timestamp of the entry to scroll to and highlight. */
    at: text('at'),
    /** `oldest` lists the lines oldest first, whatever the reader prefers. */
    order: text('order'),
    /** `off` marks no matches. The filters of a run's query only select its lines, whose messages should stay in view. */
    marks: text('marks'),
    /** The fields that are displayed before the message. */
    columns: list('column'),
    /** The numeric field by which the lines of the whole range are ranked. After a `-`, the highest come first. */
    sort: text('sort'),
    /** The stream that the context panel shows, and the timestamp of its line. */
    context: text('context'),
    contextAt: text('context_at'),
    /** Field that groups the histogram, as `name` or `name.parser`. */
    by: text('by'),
    /** The field of the Chart tab, as `name.parser.unit`, its statistic, and its grouping in the form of `by`. */
    measure: text('measure'),
    statistic: text('statistic'),
    group: text('group'),
    /** `log` for a logarithmic vertical axis in charts. */
    scale: text('scale'),
    /** The query and time bounds that the Compare tab compares with. Each is empty for its default. */
    baseline: text('baseline'),
    baselineFrom: text('baseline_from'),
    baselineTo: text('baseline_to'),
    /** The run whose page is open, as `key=ID`. */
    run: text('run'),
    /** The key that identifies the listed runs. Empty lets the server detect it. */
    runKey: text('run_key'),
    runSearch: text('run_search'),
    runStatus: text('status'),
    runCategory: text('category'),
    /** What the listed runs are grouped by: `cause`, `node`, `owner` or `category`. */
    runGroup: text('run_group'),
    /** The column that sorts the runs, after a `-` if it descends. */
    runSort: text('run_sort'),
    /** The numeric fields that are columns of the runs. */
    metrics: list('metric'),
    /** The runs whose curves are charted, each as `key=ID`. */
    charted: list('chart'),
    /** The field and the horizontal axis of the curves of runs. Empty selects the server's default. */
    field: text('field'),
    x: text('x'),
};
const parameters = Object.entries(PARAMETERS);
export function parseView(search) {
    const params = new URLSearchParams(search);
    return Object.fromEntries(parameters.map(([key, { read }]) => [key, read(params)]));
}
export const viewParameters = (view) => parameters.flatMap(([key, { write }]) => write(view[key]));
export const EMPTY_VIEW = parseView('');
export const NO_BASELINE = { baseline: '', baselineFrom: '', baselineTo: '' };
export const NO_CONTEXT = { context: '', contextAt: '' };
export const pageOfTab = (tab) => OTHER_PAGES.find((page) => page === tab) ?? 'logs';
/** Returns `view` after `change`, without what was chosen for the selection or the page that `change` leaves. */
export function applyChange(view, change) {
    const { query, range, tab } = change;
    if (tab && pageOfTab(tab) !== pageOfTab(view.tab))
        return { ...EMPTY_VIEW, range: view.range, ...change };
    const isOtherSelection = query !== undefined && tab !== undefined;
    return {
        ...view,
        ...((query !== undefined || range) && { at: '' }),
        ...(query !== undefined && { marks: '' }),
        ...(range && { baselineFrom: '', baselineTo: '' }),
        ...(tab && tab !== view.tab && NO_CONTEXT),
        ...(isOtherSelection && { ...NO_BASELINE, ...NO_CONTEXT, sort: '', order: '' }),
        ...change,
    };
}
