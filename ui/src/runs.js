import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Runs page: the runs of the time range and how they ended, from `/api/v1/runs`. */
import { useSignal } from '@preact/signals';
import { useMemo } from 'preact/hooks';
import { get } from './api';
import { Curves } from './curves';
import { ErrorCount, Progress, compare, formatHours, formatMoment, rangeOfRuns, runKey, showRunLines, toNanos, } from './diagnosis';
import { formatCount } from './histogram';
import { Icon } from './icons';
import { ViewLink } from './link';
import { useLoad } from './load';
import { Failure, Pending, Warnings, useReport } from './report';
import { LostHours, groupAsSummary, groupByCause } from './rungroups';
import { RECENT } from './runlink';
import { MetricChoice, isLowerBetter, useMetrics } from './runmetrics';
import { STATUSES, categoryName, causeOrReason, differingSettings, groupRuns, matchesSearch, sortRuns, } from './runtable';
import { formatValue } from './scale';
import { amend, navigate, view } from './state';
import { formatDuration, isLive, resolveRange } from './time';
const REFRESH_INTERVAL_MS = 30_000;
const PAGE_ROWS = 200;
/** The groupings for which the server has sums. */
const SUMMED = ['node', 'owner', 'category'];
const ALL_TIME = { from: 'now-1000w', to: 'now' };
/** Returns the columns after the run and its outcome, without those that are empty for all `runs`. */
function detailColumns(runs, span, metrics) {
    const numeric = (name, value, cell) => ({
        name,
        value,
        cell,
        class: 'number optional',
    });
    const settings = differingSettings(runs);
    const metricColumns = view.value.metrics.flatMap((field) => ['best', 'last'].map((which) => {
        const value = (run) => metrics(run, field)?.[which];
        const name = `${which === 'last' ? which : isLowerBetter(field) ? 'min' : 'max'} ${field}`;
        return {
            name,
            value,
            cell: (run) => formatValue(value(run)),
            class: which === 'best' ? 'number' : 'number optional',
        };
    }));
    const columns = [
        numeric('Progress', ({ progress }) => progress && (progress.fraction ?? 0), (run) => _jsx(Progress, { run: run })),
        numeric('Last line', (run) => Date.parse(run.last), (run) => _jsx("span", { title: `First line: ${formatMoment(run.first, span)}`, children: formatMoment(run.last, span) })),
        numeric('Duration', (run) => run.duration_seconds, (run) => formatDuration(run.duration_seconds)),
        numeric('Train loss', (run) => run.loss, (run) => formatValue(run.loss)),
        ...settings.map((name) => ({
            name,
            value: (run) => run.settings[name],
            class: 'number optional setting',
        })),
        { name: 'Owner', value: (run) => run.owner || null, class: 'optional' },
        numeric('GPU hours', (run) => (run.gpus ? run.gpu_hours : null), (run) => formatHours(run.gpu_hours)),
        { ...numeric('Workers', (run) => run.ranks || null), class: 'number optional minor' },
        { ...numeric('Restarts', (run) => run.restarts || null), class: 'number optional minor' },
        numeric('Lines', (run) => run.lines, (run) => (_jsx("button", { class: "link", title: "Show the lines", onClick: () => showRunLines(run, run.query), children: formatCount(run.lines) }))),
        numeric('Error lines', (run) => run.errors, (run) => _jsx(ErrorCount, { run: run, query: run.context_query, errors: run.errors })),
    ];
    if (runs.some(({ service }) => service !== runs[0].service))
        columns.unshift({ name: 'Service', value: (run) => run.service, class: 'optional minor' });
    return [...metricColumns, ...columns.filter(({ value }) => runs.some((run) => value(run) != null))];
}
/** Returns `listed`, in which the runs that the server left without a status get one as time goes on. */
function useDiagnosed(listed, span) {
    const diagnosed = useSignal(new Map());
    const { error } = useLoad(async (abort) => {
        for (const run of listed.filter(({ status }) => status === 'unknown')) {
            const params = { query: run.query, by: run.by, start: toNanos(run.first), end: span.end };
            const { runs } = await get('api/v1/runs', abort, params);
            diagnosed.value = new Map(diagnosed.value).set(run, { ...run, ...runs[0], id: run.id });
        }
    }, [String(span.end)]);
    return {
        runs: useMemo(() => listed.map((run) => diagnosed.value.get(run) ?? run), [listed, diagnosed.value]),
        error,
    };
}
export function Runs() {
    const { runKey: by, query } = view.value;
    // A list that is diagnosed run by run would start over.
    const refreshMs = ({ runs }) => isLive(view.value.range) && runs.every(({ status }) => status !== 'unknown') ? REFRESH_INTERVAL_MS : 0;
    const { report, error, span } = useReport('api/v1/runs', () => ({ by }), [by], refreshMs);
    return (_jsxs(_Fragment, { children: [query && (_jsxs("p", { class: "note", children: ["Only the lines of ", _jsx("code", { children: query }), " are considered.", ' ', _jsx(ViewLink, { change: { query: '' }, children: "Consider all lines" })] })), report ? _jsx(LoadedRuns, { report: report, span: span, error: error }) : _jsx(Pending, { name: "Runs", error: error })] }));
}
function LoadedRuns({ report, span, error }) {
    const { runSearch, runStatus, runCategory, runGroup } = view.value;
    const { runs, error: diagnosisError } = useDiagnosed(report.runs, span);
    const found = runs.filter((run) => matchesSearch(run, runSearch));
    const shown = found.filter((run) => (!runStatus || run.status === runStatus) && (!runCategory || run.category === runCategory));
    const charted = view.value.charted.flatMap((key) => runs.filter((run) => runKey(run) === key));
    const Table = SUMMED.includes(runGroup) ? SummedRunTable : RunTable;
    return (_jsxs("div", { class: "runs", children: [_jsxs("div", { class: "run-filters", children: [_jsx("input", { type: "search", "aria-label": "Search runs", placeholder: "Name, ID, cause or setting=value", value: runSearch, onInput: (event) => amend({ runSearch: event.currentTarget.value }) }), _jsx(Filter, { label: "Status", parameter: "runStatus", runs: found, value: (run) => run.status }), _jsx(Filter, { label: "Category", parameter: "runCategory", runs: found, value: (run) => run.category ?? '' }), _jsxs("label", { children: ["Group by", _jsx("select", { "aria-label": "Group by", value: runGroup, onChange: (event) => navigate({ runGroup: event.currentTarget.value }), children: ['', 'cause', ...SUMMED].map((name) => (_jsx("option", { value: name, children: name || 'nothing' }))) })] }), runs.length > 0 && _jsx(MetricChoice, { runs: shown }), _jsxs("span", { role: "status", children: [shown.length < runs.length && `${formatCount(shown.length)} of `, formatCount(runs.length), " ", runs.length === 1 ? 'run' : 'runs'] })] }), _jsxs("div", { children: [_jsx(Failure, { name: "Runs", error: error, isStale: true }), _jsx(Failure, { name: "The status of some runs", error: diagnosisError }), _jsx(Warnings, { warnings: report.warnings })] }), shown.length > 0 && _jsx(Table, { runs: shown, span: span }, runGroup), !found.length && /^[^\s=]+$/.test(runSearch.trim()) && (_jsx("p", { class: "empty", children: _jsxs(ViewLink, { change: { run: `=${runSearch.trim()}`, range: RECENT }, children: ["Look for the run ", runSearch, " in the last 30 days"] }) })), !shown.length && runs.length > 0 && _jsx("p", { class: "empty", children: "No run matches these filters." }), !runs.length && (_jsxs("p", { class: "empty", children: ["No runs in this time range. A run is a scheduler\u2019s job, or a pod or file that logs training steps. To send one, run ", _jsx("code", { children: "skald push --exec python train.py" }), ". To add other pods, set", ' ', _jsx("code", { children: "limits_config.run_selectors" }), ".", ' ', _jsx("button", { class: "link", onClick: () => navigate({ range: ALL_TIME }), children: "Search all time" })] })), charted.length > 0 && (_jsxs("div", { class: "run-curves", children: [charted.length === 2 && _jsx(CompareButton, { runs: charted }), _jsx(Curves, { runs: charted.map(({ id, query }) => ({ name: id, query })), range: rangeOfRuns(charted) })] }))] }));
}
/** Compares the lines of two runs. The one that ended better, or else the earlier one, is the baseline. */
function CompareButton({ runs }) {
    const [run, baseline] = runs.toSorted((a, b) => STATUSES.indexOf(a.status) - STATUSES.indexOf(b.status) || Date.parse(b.first) - Date.parse(a.first));
    return (_jsx("button", { class: "link", onClick: () => compare(run, run.context_query, baseline.context_query, baseline), children: "Compare the lines of these two runs" }));
}
/** A choice among the values of `runs`, with their counts. */
function Filter({ label, parameter, runs, value, }) {
    const groups = new Map(groupRuns(runs, value));
    const names = [...new Set([...groups.keys(), view.value[parameter]])].filter(Boolean);
    return (_jsxs("label", { children: [label, _jsxs("select", { "aria-label": label, value: view.value[parameter], onChange: (event) => navigate({ [parameter]: event.currentTarget.value }), children: [_jsx("option", { value: "", children: "all" }), names.map((name) => (_jsxs("option", { value: name, children: [categoryName(name), " (", groups.get(name)?.length ?? 0, ")"] }, name)))] })] }));
}
function SummedRunTable({ runs, span }) {
    const { runGroup, runKey: by, range } = view.value;
    const { report, error } = useReport('api/v1/runs/summary', () => ({ group_by: runGroup, by }), [runGroup, by], () => (isLive(range) ? REFRESH_INTERVAL_MS : 0));
    if (!report && !error)
        return _jsx(Pending, {});
    return (_jsxs(_Fragment, { children: [_jsx(Failure, { name: `Sums by ${runGroup}`, error: error, isStale: !!report }), _jsx(RunTable, { runs: runs, span: span, summary: report })] }));
}
function RunTable({ runs, span, summary }) {
    const { runSort, runGroup, runSearch, runStatus, runCategory } = view.value;
    const direction = runSort.startsWith('-') ? -1 : 1;
    const openKey = useSignal(undefined);
    const maxRows = useSignal(PAGE_ROWS);
    const { metrics, notes, error } = useMetrics(runs);
    const details = detailColumns(runs, span, metrics);
    const outcome = { name: 'Outcome', value: (run) => STATUSES.indexOf(run.status), class: '' };
    const columns = [{ name: 'Run', value: (run) => run.id, class: '' }, outcome, ...details];
    const sortedBy = columns.find(({ name }) => name === runSort.replace(/^-/, '')) ?? outcome;
    const sorted = sortRuns(runs, sortedBy.value, direction);
    const row = (run) => _jsx(RunRow, { run: run, details: details }, runKey(run));
    const group = ({ key, members, total = 0, title }) => {
        const isOpen = openKey.value === key;
        const header = (_jsx("tr", { class: "run-group", children: _jsx("td", { colSpan: columns.length, children: _jsxs("button", { "aria-expanded": isOpen, onClick: () => (openKey.value = isOpen ? undefined : key), children: [_jsx(Icon, { name: isOpen ? 'down' : 'right' }), _jsxs("span", { class: "count", children: [formatCount(members.length), members.length < total && ` of ${formatCount(total)}`, ' ', Math.max(members.length, total) === 1 ? 'run' : 'runs'] }), title] }) }) }, key));
        return isOpen ? [header, ...members.map(row)] : [header];
    };
    const groups = summary ? groupAsSummary(sorted, summary) : runGroup === 'cause' && groupByCause(sorted);
    // The list has only the latest runs, so without a filter, a group stays even if none of its runs is listed.
    const isFiltered = runSearch || runStatus || runCategory;
    const rows = groups
        ? groups.filter(({ members }) => members.length || !isFiltered).flatMap(group)
        : sorted.map(row);
    return (_jsxs("div", { class: "run-list", children: [_jsx(Warnings, { warnings: summary?.warnings ?? [] }), summary && _jsx(LostHours, { ...summary.totals }), _jsx(Failure, { name: "Metrics", error: error }), _jsx(Warnings, { warnings: notes }), _jsxs("table", { "aria-label": "Runs", children: [_jsx("thead", { children: _jsx("tr", { children: columns.map((column) => (_jsx(Header, { column: column, direction: column === sortedBy ? direction : 0 }))) }) }), _jsx("tbody", { children: rows.slice(0, maxRows.value) })] }), rows.length > maxRows.value && (_jsxs("button", { class: "link more-runs", onClick: () => (maxRows.value = Infinity), children: ["Show ", formatCount(rows.length - maxRows.value), " more"] }))] }));
}
/** `direction` is 0 unless the table is sorted by this column. */
function Header({ column, direction }) {
    return (_jsx("th", { class: column.class, "aria-sort": direction ? (direction > 0 ? 'ascending' : 'descending') : undefined, children: _jsx("button", { title: `Sort by ${column.name}`, onClick: () => navigate({ runSort: (direction > 0 ? '-' : '') + column.name }), children: column.name.split(/(?<=_)/).map((word, i) => [i > 0 && _jsx("wbr", {}), word]) }) }));
}
export const Outcome = ({ run, text }) => (_jsxs("span", { title: text, children: [_jsx("b", { class: `run-status is-${run.status}${run.status === 'waiting' && run.platform?.needs_action ? ' needs-action' : ''}`, children: run.status }), ' ', run.category && _jsx("span", { class: "run-category", children: categoryName(run.category) }), " ", text] }));
function RunRow({ run, details }) {
    const key = runKey(run);
    const { charted, range } = view.value;
    const isTicked = charted.includes(key);
    // With a fixed start, the address of the run's page still finds the run later.
    const runPage = { run: key, range: { from: String(resolveRange(range).start), to: range.to } };
    // People know a run of MLflow by its name, and only paste its ID.
    const names = (run.aliases ?? []).filter((alias) => !/^[0-9a-f]{32}$/.test(alias) && !run.id.includes(alias));
    return (_jsxs("tr", { children: [_jsx("td", { children: _jsxs("div", { class: "run-name", children: [_jsx("input", { type: "checkbox", "aria-label": `Chart ${run.id}`, title: "Chart the loss and other numbers of this run", checked: isTicked, onChange: () => navigate({ charted: isTicked ? charted.filter((k) => k !== key) : [...charted, key] }) }), _jsxs("div", { children: [_jsx(ViewLink, { change: runPage, children: run.id }), !run.id.includes(run.job_name) && _jsx("div", { class: "muted", children: run.job_name }), names.length > 0 && _jsx("div", { class: "muted", children: names.join(', ') })] })] }) }), _jsx("td", { class: "outcome", onClick: () => getSelection()?.isCollapsed !== false && navigate(runPage), children: _jsx("div", { children: _jsx(Outcome, { run: run, text: causeOrReason(run) }) }) }), details.map((column) => (_jsx("td", { class: column.class, children: column.value(run) == null ? '–' : (column.cell ?? column.value)(run) })))] }));
}
