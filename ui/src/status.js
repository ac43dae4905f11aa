import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
import { useSignal } from '@preact/signals';
import { useEffect } from 'preact/hooks';
import * as api from './api';
import { formatCount } from './histogram';
import { ViewLink } from './link';
import { useAction, useLoad } from './load';
import { matchAllSelector } from './logql';
import { MetricChart } from './metric';
import { parseQuantity } from './numbers';
import { Rejections, maySeeRejections, unknownDistributors, useRejections } from './rejections';
import { Failure } from './report';
import { useNotifications } from './ruler';
import { utc, view } from './state';
import { SECOND, formatAgo, formatDuration, formatShort, parseTime, resolveRange } from './time';
const REFRESH_INTERVAL_MS = 10_000;
const QUERY_POLL_INTERVAL_MS = 2000;
const CHART_DEADLINE_MS = 30_000;
export function formatBytes(bytes) {
    for (const [unit, name] of [
        [1e12, 'TB'],
        [1e9, 'GB'],
        [1e6, 'MB'],
        [1e3, 'kB'],
    ]) {
        if (bytes >= unit)
            return `${Number((bytes / unit).toPrecision(3))} ${name}`;
    }
    return `${Math.round(bytes)} B`;
}
const parseTimestamp = (text) => parseTime(text, 0n) ?? 0n;
const usePart = (load, inputs = [], refreshMs = REFRESH_INTERVAL_MS) => useLoad(load, inputs, { refreshMs, deadlineMs: api.DEADLINE_MS });
export function Status() {
    const findings = useSignal([]);
    const rejections = useRejections(maySeeRejections(), [], REFRESH_INTERVAL_MS);
    return (_jsxs("div", { class: "status", children: [_jsx(HealthReport, { findings: findings }), _jsx(Figures, { rejections: rejections }), !!rejections.value?.rejections.length && (_jsx(Section, { title: "Rejected pushes", description: "In the last hour, in whole or in part.", children: _jsx(Rejections, { rejections: rejections.value.rejections, isPartial: !!rejections.value.unknown_distributors }) })), api.may('operate') && _jsx(Members, { findings: findings.value }), _jsx(Ingestion, {}), _jsx(ActiveQueries, {}), api.may('operate') && _jsx(Storage, {}), api.may('operate') && _jsx(Retention, {}), api.may('delete') && _jsx(DeleteRequests, {})] }));
}
/** Text with code in backticks. */
const Prose = ({ text }) => (_jsx(_Fragment, { children: text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? _jsx("code", { children: part }) : part)) }));
/** As the first part, it sends its request first. A browser sends six at a time, and those of other parts may hang. */
function HealthReport({ findings }) {
    const { value, error, isStale } = usePart((abort) => api.getWidest('api/v1/status', abort));
    useEffect(() => void (findings.value = value?.findings ?? []), [value]);
    const state = !value || error ? '' : value.findings.length ? 'is-faulty' : 'is-healthy';
    return (_jsxs("section", { class: `health ${state}`, "aria-label": "Health", children: [_jsx(Failure, { name: "Health", error: error, isStale: isStale }), !value && !error && _jsx("p", { children: "Asking the members\u2026" }), value && (_jsxs("h2", { "aria-live": "polite", children: [isStale && 'Earlier: ', _jsx(Prose, { text: value.summary })] })), value?.findings.map(({ what, since, effect, action }, index) => (_jsxs("div", { class: "fault", children: [index > 0 && (_jsx("h3", { children: _jsx(Prose, { text: what }) })), _jsxs("dl", { children: [_jsx("dt", { children: "Seen since" }), _jsx("dd", { children: since
                                    ? `${formatShort(parseTimestamp(since), utc.value)} (${formatAgo(parseTimestamp(since))})`
                                    : 'unknown' }), _jsx("dt", { children: "Effect" }), _jsx("dd", { children: _jsx(Prose, { text: effect }) }), _jsx("dt", { children: "What to do" }), _jsx("dd", { children: _jsx(Prose, { text: action }) })] })] })))] }));
}
/** A section that shows what `children` makes of a loaded value, or why there is none. */
function Part({ title, of, children, }) {
    return (_jsxs(Section, { title: title, children: [_jsx(Failure, { ...of }), of.value !== undefined ? children(of.value) : of.isLoading && _jsx("p", { children: "Loading\u2026" })] }));
}
function Members({ findings }) {
    const members = usePart((abort) => api.get('memberlist', abort));
    // A member that hangs counts as alive until it has missed several heartbeats.
    const faults = ({ name }) => findings.filter(({ members }) => members.includes(name)).map(({ fault }) => fault.replaceAll('_', ' '));
    const severity = (member) => (member.alive ? Math.min(1, faults(member).length) : 2);
    const describe = (member) => member.alive ? [member.state.toLowerCase(), ...new Set(faults(member))].join(', ') : 'unreachable';
    return (_jsx(Part, { title: "Cluster members", of: members, children: ({ members }) => (_jsx(Table, { headers: ['Name', 'State', 'Last heartbeat', 'Roles'], children: members
                .toSorted((a, b) => severity(b) - severity(a))
                .map((member) => (_jsxs("tr", { class: "member", children: [_jsx("td", { children: member.name }), _jsx("td", { class: severity(member) ? 'errors' : '', children: describe(member) }), _jsx("td", { children: formatAgo(parseTimestamp(member.last_heartbeat)) }), _jsx("td", { children: member.roles.join(', ') })] }, member.name))) })) }));
}
function Storage() {
    const status = usePart((abort) => api.get('compactor/status', abort));
    return (_jsx(Part, { title: "Storage at the compactor\u2019s last pass", of: status, children: ({ tables }) => tables.length ? (_jsx(StorageTable, { tables: tables })) : (_jsx("p", { children: "The compactor of this process has not examined a table yet." })) }));
}
/** Formats a duration of the configuration, such as `720h`, as `30 days`. */
function formatPeriod(period = '0s') {
    const hours = (parseQuantity(period)?.value ?? NaN) / 3600;
    if (hours === 0)
        return 'forever';
    if (!Number.isInteger(hours))
        return `for ${period}`;
    const [count, unit] = hours % 24 ? [hours, 'hour'] : [hours / 24, 'day'];
    return `for ${formatCount(count)} ${unit}${count === 1 ? '' : 's'}`;
}
/** Reads the retention settings from the YAML that the server writes. */
async function loadRetention(abort) {
    const getText = async (path) => (await api.request(path, {}, { signal: abort })).text();
    const [config, allLimits] = await Promise.all([getText('config'), getText('config/tenant/v1/limits')]);
    const limits = /^ *retention_enabled: *true/m.test(config) ? allLimits : '';
    const rules = limits
        .match(/^retention_stream:\n((?:[- ] .*\n)+)/m)?.[1]
        .split(/^-/m)
        .slice(1) ?? [];
    const setting = (yaml, name) => yaml.match(new RegExp(`^ *${name}: "?(.*?)"?$`, 'm'))?.[1];
    return {
        period: formatPeriod(setting(limits, 'retention_period')),
        maxSize: setting(limits, 'retention_bytes')?.replace(/^0\D*$/, ''),
        overrides: rules.map((rule) => ({
            selector: setting(rule, 'selector')?.replace(/\\(["\\])/g, '$1'),
            period: formatPeriod(setting(rule, 'period')),
            priority: Number(setting(rule, 'priority') ?? 0),
        })),
    };
}
const Retention = () => (_jsx(Part, { title: "Retention", of: usePart(loadRetention), children: ({ period, maxSize, overrides }) => (_jsxs(_Fragment, { children: [_jsxs("p", { children: ["Logs are kept ", period, overrides.length > 0 && ', apart from the streams below, for which the highest priority wins', ".", maxSize && ` The oldest are removed when the tenant stores more than ${maxSize}.`] }), overrides.length > 0 && (_jsx(Table, { headers: ['Streams', 'Kept', '#Priority'], children: overrides
                    .toSorted((a, b) => b.priority - a.priority)
                    .map(({ selector, period, priority }) => (_jsxs("tr", { children: [_jsx("td", { children: _jsx("code", { children: selector }) }), _jsx("td", { children: period }), _jsx("td", { class: "number", children: priority })] }))) }))] })) }));
function DeleteRequests() {
    const requests = usePart((abort) => api.get('loki/api/v1/delete', abort));
    if (!requests.error && !requests.value?.length)
        return null;
    return (_jsx(Part, { title: "Delete requests", of: requests, children: (requests) => (_jsx(Table, { headers: ['Query', '#Status'], children: requests.map(({ request_id, query, status }) => (_jsxs("tr", { children: [_jsx("td", { children: _jsx("code", { children: query }) }), _jsx("td", { class: "number", children: status })] }, request_id))) })) }));
}
function Section({ title, description, children, }) {
    return (_jsxs("section", { children: [_jsx("h2", { children: title }), description && _jsx("p", { children: description }), children] }));
}
/** A table. A `#` prefix marks the header of a right-aligned column. */
export function Table({ headers, children }) {
    return (_jsx("div", { class: "table-scroll", tabIndex: 0, children: _jsxs("table", { children: [_jsx("thead", { children: _jsx("tr", { children: headers.map((name) => (_jsx("th", { class: name.startsWith('#') ? 'number' : '', children: name.replace('#', '') }, name))) }) }), _jsx("tbody", { children: children })] }) }));
}
/** Lists the active queries, each with a cancel button if the account may cancel it. */
function ActiveQueries() {
    const active = usePart(api.activeQueries, [], QUERY_POLL_INTERVAL_MS);
    const { run, error } = useAction();
    const cancel = (id) => run(() => api.request(`api/v1/active-queries/${id}`, {}, { method: 'DELETE' }));
    const mayCancel = api.may('admin') || api.may('operate');
    return (_jsx(Part, { title: "Active queries", of: active, children: (queries) => queries.length ? (_jsxs(_Fragment, { children: [error && _jsxs("p", { role: "alert", children: ["Not canceled: ", error] }), _jsx(Table, { headers: ['Query', 'Tenant', '#Duration', '#Lines', ...(mayCancel ? ['#Action'] : [])], children: queries.map((query) => (_jsxs("tr", { children: [_jsx("td", { children: _jsx("code", { children: query.query }) }), _jsx("td", { children: query.tenant }), _jsx("td", { class: "number", children: formatDuration(query.seconds) }), _jsx("td", { class: "number", children: query.entries ? formatCount(query.entries) : '' }), mayCancel && (_jsx("td", { class: "number", children: _jsx("button", { class: "link", onClick: () => cancel(query.id), children: "Cancel" }) }))] }, query.id))) })] })) : (!active.error && _jsx("p", { children: "No queries are running." })) }));
}
const Ingestion = () => (_jsx(Section, { title: "Ingestion", description: "Bytes per second, by the time of the lines.", children: _jsx(MetricChart, { queryForStep: (step) => `sum(bytes_rate(${matchAllSelector.value} [${step}s]))`, points: 60, hidesSources: true, isAdditive: true, deadlineMs: CHART_DEADLINE_MS }) }));
function Figures({ rejections }) {
    const { range } = view.value;
    const { start, end } = resolveRange(range);
    const build = usePart((abort) => api.get('loki/api/v1/status/buildinfo', abort));
    const ingested = usePart((abort) => api.indexStats(matchAllSelector.value, start, end, abort), [range]);
    // This adds up all blocks, so it is not refreshed.
    const stored = usePart((abort) => api.get('api/v1/cost', abort, { start: 1, patterns: 0, limit: 1 }), [], 0);
    const sent = useNotifications(REFRESH_INTERVAL_MS);
    const pushes = rejections.value?.rejections.reduce((sum, { pushes }) => sum + pushes, 0);
    const unanswered = unknownDistributors(rejections.value);
    return (_jsxs("dl", { class: "figures", children: [_jsx(Figure, { name: "Version", of: build, show: ({ skaldVersion }) => skaldVersion }), _jsx(Figure, { name: `Logs in ${formatDuration(Number((end - start) / SECOND))}`, of: ingested, show: ({ bytes }) => formatBytes(bytes) }), _jsx(Figure, { name: "Streams", of: ingested, show: ({ streams }) => formatCount(streams) }), _jsx(Figure, { name: "Stored size", of: stored, show: ({ stored_bytes }) => (_jsx(ViewLink, { title: "Show stored bytes by service", change: { tab: 'cost' }, children: formatBytes(stored_bytes) })) }), _jsx(Figure, { name: "Lag of the run monitor", of: sent, show: ({ monitor_lag_seconds: lag }) => (lag === null ? 'off' : `${formatCount(lag)} s`) }), maySeeRejections() && (_jsx(Figure, { name: "Rejected pushes in 1h", of: unanswered && !pushes
                    ? { error: rejections.error ?? unanswered, isLoading: false }
                    : { ...rejections, value: pushes }, show: (pushes) => (unanswered ? 'at least ' : '') + formatCount(pushes) }))] }));
}
function Figure({ name, of, show }) {
    return (_jsxs("div", { children: [_jsx("dt", { children: name }), _jsxs("dd", { children: [of.isLoading ? '…' : of.value !== undefined && show(of.value), _jsx(Failure, { ...of })] })] }));
}
function StorageTable({ tables }) {
    return (_jsx(Table, { headers: ['Tenant', '#Lines', '#Stored size', '#Raw size', '#Blocks', '#Pending merges', '#Oldest entry'], children: tables.map((table) => [
            _jsxs("tr", { children: [_jsx("td", { children: table.tenant }), _jsx("td", { class: "number", children: formatCount(table.rows) }), _jsx("td", { class: "number", children: formatBytes(table.bytes) }), _jsx("td", { class: "number", children: formatBytes(table.raw_bytes) }), _jsx("td", { class: "number", children: formatCount(table.blocks) }), _jsx("td", { class: "number", children: formatCount(table.pending.merges) }), _jsx("td", { class: "number", children: table.oldest_entry ? formatShort(parseTimestamp(table.oldest_entry), utc.value) : '–' })] }, table.tenant),
            table.last_error && (_jsx("tr", { children: _jsx("td", { colSpan: 7, class: "errors", children: table.last_error }) }, `${table.tenant} error`)),
        ]) }));
}
