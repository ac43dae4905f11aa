import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Alerts page: one list of the rules and subscriptions, firing first, each with its alerts and messages. */
import { useSignal } from '@preact/signals';
import { ViewLink } from './link';
import { extractLogQuery, filterBy } from './logql';
import { LogText } from './logtext';
import { NotifyButton, NotifyForm } from './notify';
import { Failure, Pending, Warnings } from './report';
import { PAGE_REFRESH_INTERVAL_MS, rules, useNotifications, } from './ruler';
import { logSources } from './sources';
import { utc } from './state';
import { NAMESPACE, describe, fromAnnotations } from './subscription';
import { Controls, Messages, deliveryWarnings, muting } from './subscriptions';
import { SECOND, formatAgo, formatDuration, formatShort, parseTime, secondsToNanos } from './time';
import { parseView } from './view';
const PAGE_SIZE = 200;
const FIRST_ALERTS = 3;
/** In the order of the list. */
const STATES = ['firing', 'broken', 'pending', 'quiet', 'recording'];
function stateOf({ state = 'recording', health }) {
    if (health === 'err' && state !== 'firing')
        return 'broken';
    return STATES.includes(state) ? state : 'quiet';
}
const isFrom = (message, { name, group }) => message.rule === name && message.group === group.name && message.namespace === group.file;
/** The number of firing rules. */
export function AlertsBadge() {
    const { value, error } = rules.value;
    if (error)
        return (_jsx("span", { class: "badge unknown", title: `Firing alerts: unknown, ${error}`, children: "?" }));
    const count = value?.filter(({ state }) => state === 'firing').length;
    return count ? (_jsxs("span", { class: "badge", children: [count, _jsx("span", { class: "visually-hidden", children: " firing" })] })) : null;
}
const isFiring = ({ state }) => state === 'firing';
const parseTimestamp = (text) => parseTime(text, 0n) ?? 0n;
export function Alerts() {
    // The form is outside of the list, whose items move or vanish when a rule fires or a colleague changes it.
    const edited = useSignal(undefined);
    const initial = fromAnnotations(edited.value?.group.rules[0]?.annotations);
    return (_jsxs(_Fragment, { children: [_jsx(RuleList, { onEdit: (stored) => (edited.value = stored) }), initial && _jsx(NotifyForm, { initial: initial, stored: edited.value, close: () => (edited.value = undefined) })] }));
}
function RuleList({ onEdit }) {
    const maxRules = useSignal(PAGE_SIZE);
    const sent = useNotifications(PAGE_REFRESH_INTERVAL_MS);
    const { value: known, error } = rules.value;
    if (!known && !error)
        return _jsx(Pending, {});
    const messages = sent.value?.notifications ?? [];
    const sorted = (known ?? []).toSorted((a, b) => STATES.indexOf(stateOf(a)) - STATES.indexOf(stateOf(b)));
    // The server sends some without a rule, such as for failed runs.
    const others = messages.filter((message) => !sorted.some((rule) => isFrom(message, rule)));
    const counts = STATES.flatMap((state) => {
        const { length } = sorted.filter((rule) => stateOf(rule) === state);
        return length ? `${length} ${state}` : [];
    });
    const warnings = [
        ...new Set(sorted.flatMap(({ group }) => group.warning ?? [])),
        ...new Set(sorted.flatMap(({ group }) => group.lossWarnings ?? [])),
        ...(sent.value ? deliveryWarnings(sent.value) : []),
    ];
    return (_jsxs("div", { class: "alerts", children: [_jsxs("div", { class: "toolbar", children: [_jsx("h2", { children: counts.join(', ') || (known ? 'No alerting rules' : 'Alerts') }), _jsx("span", { class: "muted", children: "To add one, choose \u201CNotify me\u201D on a search, or run \u201Cskald rules sync FILE\u201D." }), _jsx(NotifyButton, { label: "Notify me of runs", class: "primary" })] }), _jsx(Failure, { name: "Rules and their alerts", ...rules.value }), _jsx(Failure, { name: "Messages", ...sent }), _jsx(Warnings, { warnings: warnings }), _jsxs("ul", { "aria-label": "Alerts", children: [sorted.slice(0, maxRules.value).map((rule) => (_jsx(RuleItem, { rule: rule, messages: messages.filter((message) => isFrom(message, rule)), onEdit: onEdit }, [rule.group.file, rule.group.name, rule.name, rule.query].join()))), others.length > 0 && (_jsxs("li", { children: [_jsx("h3", { children: known ? others[0].rule : 'Messages' }), _jsx(Messages, { messages: others })] }))] }), sorted.length > maxRules.value && (_jsx("p", { class: "toolbar", children: _jsx("button", { class: "link", onClick: () => (maxRules.value = Infinity), children: "Show all rules" }) }))] }));
}
function RuleItem({ rule, messages, onEdit }) {
    const { file, name, owner, warning } = rule.group;
    const maxAlerts = useSignal(FIRST_ALERTS);
    const state = stateOf(rule);
    const subscription = fromAnnotations(rule.annotations);
    const alerts = (rule.alerts ?? []).toSorted((a, b) => Number(isFiring(b)) - Number(isFiring(a)));
    const facts = [
        file !== NAMESPACE && `${file}/${name}`,
        rule.state &&
            (warning ? 'not delivered to a channel' : `to ${rule.labels?.skald_channel ?? 'the default receiver'}`),
        owner && `with the access of ${owner}`,
        rule.health !== 'unknown' && `checked ${formatAgo(parseTimestamp(rule.lastEvaluation))}`,
    ];
    return (_jsxs("li", { class: state, "aria-label": rule.name, children: [_jsxs("div", { class: "heading", children: [_jsx("h3", { children: rule.name }), _jsx("span", { class: state === 'firing' || state === 'broken' ? 'errors' : '', children: state }), muting(rule) && _jsx("b", { children: muting(rule) }), _jsx("span", { class: "muted", children: facts.filter(Boolean).join(' · ') }), file === NAMESPACE && _jsx(Controls, { rule: rule, onEdit: onEdit })] }), subscription ? (_jsx("div", { children: describe(subscription) })) : (_jsx(ViewLink, { class: "query", change: { query: rule.query, tab: 'lines' }, title: "Chart the rule's query", children: _jsx("code", { children: rule.query }) })), rule.health === 'err' && _jsx("div", { class: "errors", children: rule.lastError }), alerts.slice(0, maxAlerts.value).map((alert, i) => (_jsx(AlertItem, { rule: rule, alert: alert }, i))), alerts.length > maxAlerts.value && (_jsxs("button", { class: "link", onClick: () => (maxAlerts.value += PAGE_SIZE), children: [alerts.length - maxAlerts.value, " more"] })), messages.length > 0 && _jsx(Messages, { messages: messages })] }));
}
function AlertItem({ rule, alert }) {
    const { alertname: _, ...labels } = alert.labels;
    const { summary, description, lines, skald_view } = alert.annotations ?? {};
    const activeAt = parseTimestamp(alert.activeAt);
    const since = activeAt + secondsToNanos(isFiring(alert) ? (rule.duration ?? 0) : 0);
    const query = alertQuery(rule, labels);
    // The first evaluation that met the condition read the rule's range before `activeAt`.
    const { windowSeconds = 0, offsetSeconds = 0 } = logSources(rule.query).at(0) ?? {};
    const offset = secondsToNanos((rule.group.queryOffset ?? 0) + offsetSeconds);
    const from = String(activeAt - offset - secondsToNanos(windowSeconds));
    const namedView = skald_view && parseView(/(^|&)from=/.test(skald_view) ? skald_view : `${skald_view}&from=${from}`);
    return (_jsxs("div", { class: "alert", children: [_jsxs("div", { class: "heading", children: [summary && _jsx(LogText, { text: summary }), _jsxs("span", { class: "muted", children: [alert.state, " since ", formatShort(since, utc.value), " (", formatAgo(since), "), value", ' ', Number(Number(alert.value).toPrecision(4)), !isFiring(alert) && `, fires after ${formatDuration(rule.duration ?? 0)}`] }), _jsxs("span", { class: "links", children: [namedView ? (_jsx(ViewLink, { change: namedView, children: "Open" })) : (query && _jsx(ViewLink, { change: { query, tab: 'lines', range: { from, to: 'now' } }, children: "Show lines" })), query && !query.includes('__event__') && (_jsx(ViewLink, { change: { query, tab: 'compare', range: { from, to: String(since - offset + SECOND) } }, title: "Compare the time at which the alert started with the time before", children: "What changed?" }))] })] }), description && (_jsx("div", { class: "text", children: _jsx(LogText, { text: description }) })), _jsx("code", { class: "muted", children: Object.entries(labels)
                    .map(([name, value]) => `${name}=${value}`)
                    .join(' ') }), lines && (_jsx("pre", { children: _jsx(LogText, { text: lines, compact: true }) }))] }));
}
/** Returns the rule's log query, narrowed to the series that `labels` identify. */
function alertQuery(rule, labels) {
    const query = extractLogQuery(rule.query);
    // The lines have neither the rule's own labels nor those that `label_replace` creates.
    if (!query || /\blabel_replace\s*\(/.test(rule.query))
        return query;
    return Object.entries(labels)
        .filter(([name]) => !Object.hasOwn(rule.labels ?? {}, name))
        .reduce((text, [name, value]) => filterBy(text, { name, value, isLabel: false }), query);
}
