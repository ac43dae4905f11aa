import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The form "Notify me", which creates or edits the rule of a subscription. */
import { useSignal } from '@preact/signals';
import { useEffect, useRef } from 'preact/hooks';
import { ApiError, may, request } from './api';
import { formatCount } from './histogram';
import { Icon } from './icons';
import { useAction, useLoad, useSettled } from './load';
import { extractSelector, parseQuery } from './logql';
import { Failure, Warnings } from './report';
import { storeGroup, testChannel, useNotifications } from './ruler';
import { slotNames } from './slots';
import { query, search, showToast, view } from './state';
import { DEFAULTS, MUTED_ANNOTATION, RUN_STATUSES, WINDOWS, countFirings, countQuery, groupName, grouping, isPerOccurrence, outcomeName, runEventsQuery, toRuleGroup, } from './subscription';
import { extend, mergeWords } from './terms';
import { SECOND, now } from './time';
import { translate } from './translation';
import { EMPTY_VIEW, viewParameters } from './view';
const MINUTE = 60n * SECOND;
const MINUTES_PER_DAY = 1440;
const TYPING_DELAY_MS = 400;
const MAX_NAME_LENGTH = 100;
/** Returns the subscription to what the current page shows. */
function fromView() {
    const { tab, run, runSearch, runStatus, runCategory, columns, group } = view.value;
    // A release can change signatures, which would silence a rule.
    const text = view.value.query.replace(/ __signature=\w+/, '').trim();
    if (tab !== 'runs' && tab !== 'alerts') {
        const linked = String(new URLSearchParams(viewParameters({ ...EMPTY_VIEW, columns })));
        const lines = { ...DEFAULTS, name: text || 'All lines', search: text, view: linked };
        if (tab === 'errors')
            return {
                ...lines,
                name: `New errors${text && `: ${text}`}`,
                search: text && extend(search.value, 'level>=error'),
                condition: 'new',
            };
        return tab === 'chart' && group ? { ...lines, condition: 'more', by: group } : lines;
    }
    const runs = { ...DEFAULTS, subject: 'runs' };
    const id = run.replace(/^[^=]*=/, '');
    if (id)
        return { ...runs, name: `Run ${id}`, search: /\s/.test(id) ? id : `id=${id}`, statuses: RUN_STATUSES.join() };
    const filter = `${runSearch} ${runCategory && `category=${runCategory}`}`.trim();
    const hasStatus = RUN_STATUSES.includes(runStatus);
    return {
        ...runs,
        name: `${hasStatus ? `Runs that ${outcomeName(runStatus)}` : 'Problems of runs'}${filter && `: ${filter}`}`,
        search: filter,
        selector: text && extractSelector(query.value),
        statuses: hasStatus ? runStatus : DEFAULTS.statuses,
    };
}
export function NotifyButton({ label = 'Notify me', class: className = 'menu-button', preset = {}, }) {
    const initial = useSignal(undefined);
    if (!may('rules'))
        return null;
    return (_jsxs(_Fragment, { children: [_jsxs("button", { class: `${className} notify-button`, "aria-label": label, title: label, onClick: () => (initial.value = { ...fromView(), ...preset }), children: [_jsx(Icon, { name: "bell" }), _jsx("span", { children: label })] }), initial.value && _jsx(NotifyForm, { initial: initial.value, close: () => (initial.value = undefined) })] }));
}
const lineSearch = ({ search, condition }) => search.trim() || (condition === 'new' ? 'level>=error' : '');
/** Returns the log query for the lines or events that count. */
async function toLogQuery(subscription) {
    if (subscription.subject === 'runs')
        return runEventsQuery(subscription);
    // The stream labels of this time decide how the search is read.
    const end = now();
    const span = { start: end - 7n * 24n * 60n * MINUTE, end, for: 'rule' };
    const { query } = await translate(lineSearch(subscription), span);
    if (parseQuery(query).isMetric)
        throw new Error('Enter a search for lines. For a metric query, write a rule file.');
    // A rule must name a label that its streams have.
    const widest = await translate('', span);
    return query.replace(/^\{\s*\}/, widest.query);
}
/** Returns how often the rule would have fired in the last day, at one evaluation a minute. */
async function preview(subscription, signal) {
    const logQuery = await toLogQuery(subscription);
    const end = (now() / MINUTE + 1n) * MINUTE;
    if (isPerOccurrence(subscription)) {
        const query = subscription.subject === 'runs'
            ? `count(sum by (e_run, e_status) (count_over_time(${logQuery} [1d])))`
            : countQuery(logQuery, '1d');
        const { data } = await (await request('loki/api/v1/query', { query, time: end }, { signal })).json();
        return Number(data.result[0]?.value[1] ?? 0);
    }
    const start = end - BigInt(MINUTES_PER_DAY) * MINUTE;
    const params = { query: countQuery(logQuery, subscription.window, grouping(subscription)), start, end, step: 60 };
    const { data } = await (await request('loki/api/v1/query_range', params, { signal })).json();
    const firings = ({ values }) => {
        // The last minute is not over, so a silence in it means nothing.
        const counts = Array(MINUTES_PER_DAY + Number(subscription.condition !== 'none')).fill(0);
        for (const [seconds, count] of values) {
            const minute = Math.round((seconds - Number(start / SECOND)) / 60);
            if (minute < counts.length)
                counts[minute] = Number(count);
        }
        return countFirings(subscription, counts);
    };
    return (data.result.length ? data.result : [{ values: [] }]).map(firings).reduce((a, b) => a + b);
}
export function NotifyForm({ initial, stored, close }) {
    const dialog = useRef(null);
    useEffect(() => dialog.current?.showModal(), []);
    const draft = useSignal({ ...initial, name: initial.name.slice(0, MAX_NAME_LENGTH) });
    const receivers = useNotifications();
    const saving = useAction();
    const channels = receivers.value?.channels ?? [];
    const firstChannel = channels.includes('default') ? 'default' : (channels[0] ?? '');
    const subscription = { ...draft.value, channel: draft.value.channel || firstChannel };
    const { name, subject, search, selector, condition, threshold, window } = subscription;
    const change = (change) => (draft.value = { ...draft.value, ...change });
    const onInput = (key) => (event) => change({ [key]: event.currentTarget.value });
    const save = async () => {
        const group = toRuleGroup(subscription, await toLogQuery(subscription), stored?.group.name ?? groupName(name));
        const mutedUntil = stored?.group.rules[0]?.annotations?.[MUTED_ANNOTATION];
        if (mutedUntil)
            group.rules[0].annotations[MUTED_ANNOTATION] = mutedUntil;
        await storeGroup(group, stored?.version).catch((error) => {
            const isTaken = !stored && error instanceof ApiError && error.status === 412;
            throw isTaken
                ? new Error(`"${name}" exists already. Choose another name, or edit it on the Alerts page.`)
                : error;
        });
        showToast(stored ? 'Saved' : 'Saved. The Alerts page lists it.');
        dialog.current?.close();
    };
    const submit = (event) => {
        event.preventDefault();
        void saving.run(save);
    };
    const noun = subject === 'runs' ? 'run' : 'line';
    return (_jsx("dialog", { ref: dialog, class: "notify", onClose: close, "aria-label": "Notify me", children: _jsxs("form", { onSubmit: submit, children: [_jsx("h2", { children: stored ? 'Edit the notification' : 'Notify me' }), _jsxs("label", { children: ["Name", _jsx("input", { required: true, pattern: ".*\\S.*", maxLength: MAX_NAME_LENGTH, value: name, onInput: onInput('name') })] }), _jsxs("label", { children: [subject === 'runs' ? 'Runs' : 'Search', _jsx("input", { value: search, placeholder: subject === 'runs'
                                ? 'All runs. Or a name, owner=…, node=… or category=…'
                                : condition === 'new'
                                    ? 'All errors'
                                    : 'All lines', onInput: onInput('search') })] }), subject === 'lines' && _jsx(Interpretation, { text: search, onChange: (search) => change({ search }) }), subject === 'lines' && _jsx(SearchWarnings, { text: lineSearch(subscription) }), selector && (_jsxs("p", { class: "muted", children: ["Only runs whose streams all match ", _jsx("code", { children: selector }), "."] })), subject === 'runs' && (_jsx(Outcomes, { statuses: subscription.statuses, onChange: (statuses) => change({ statuses }) })), _jsxs("div", { class: "condition", role: "group", "aria-label": "Condition", children: [_jsxs("label", { children: ["When", _jsxs("select", { "aria-label": "When", value: condition, onChange: onInput('condition'), children: [_jsxs("option", { value: "any", children: ["any ", noun, " matches"] }), subject === 'lines' && _jsx("option", { value: "new", children: "only new kinds of error match" }), _jsxs("option", { value: "more", children: ["more ", noun, "s match than"] }), _jsxs("option", { value: "none", children: ["no ", noun, " matches"] })] })] }), condition === 'more' && (_jsx("input", { required: true, type: "number", min: "0", "aria-label": `Number of ${noun}s`, value: threshold, onInput: onInput('threshold') })), condition === 'more' && subject === 'lines' && (_jsx("select", { "aria-label": "Counted", value: subscription.by, onChange: onInput('by'), children: [...new Set(['', 'service_name', initial.by, ...slotNames(search)])].map((by) => (_jsx("option", { value: by, children: by ? `with the same “${by.split('.')[0]}”` : 'in all' }))) })), !isPerOccurrence(subscription) && (_jsxs("label", { children: ["in the last", _jsx("select", { "aria-label": "Period", value: window, onChange: onInput('window'), children: Object.entries(WINDOWS).map(([value, label]) => (_jsx("option", { value: value, children: label }))) })] }))] }), _jsx(Preview, { subscription: subscription }), receivers.value && (_jsx(Channel, { receivers: receivers.value, channel: subscription.channel, onChange: onInput('channel') })), _jsx(Failure, { name: "Channels", ...receivers }), saving.error && _jsxs("p", { role: "alert", children: ["Not saved: ", saving.error] }), _jsxs("div", { class: "buttons", children: [_jsx("button", { class: "primary", disabled: receivers.isLoading, children: "Save" }), _jsx("button", { type: "button", class: "link", onClick: () => dialog.current?.close(), children: "Cancel" })] })] }) }));
}
/** Says why the search `text` may miss lines. `Preview` translates it too, and reports an error. */
function SearchWarnings({ text }) {
    const settled = useSettled(text, TYPING_DELAY_MS);
    return _jsx(Warnings, { warnings: useLoad(() => translate(settled), [settled]).value?.warnings ?? [] });
}
/** Says how the server reads the search `text`, and offers what it may be meant as. */
function Interpretation({ text, onChange }) {
    const settled = useSettled(text.trim(), TYPING_DELAY_MS);
    const { terms = [], alternative } = useLoad(() => translate(settled), [settled]).value ?? {};
    if (!terms.length)
        return null;
    return (_jsxs("p", { class: alternative ? 'warning' : 'muted', role: "status", children: ["Read as:", ' ', mergeWords(terms)
                .map(({ text, meaning }) => meaning || text)
                .join(', and '), ".", ' ', alternative && (_jsxs(_Fragment, { children: ["Did you mean", ' ', _jsx("button", { type: "button", class: "link", onClick: () => onChange(alternative), children: alternative }), "?"] }))] }));
}
function Outcomes({ statuses, onChange }) {
    const chosen = statuses.split(',');
    const toggle = (status) => RUN_STATUSES.filter((other) => chosen.includes(other) !== (other === status)).join();
    return (_jsxs("div", { class: "condition", role: "group", "aria-label": "Outcomes", children: ["Status", RUN_STATUSES.map((status) => (_jsxs("label", { class: "checkbox", children: [_jsx("input", { type: "checkbox", checked: chosen.includes(status), onChange: () => onChange(toggle(status)) }), outcomeName(status)] })))] }));
}
function Preview({ subscription }) {
    const key = JSON.stringify({ ...subscription, name: '', channel: '' });
    const settled = useSettled(key, TYPING_DELAY_MS);
    const { value, error, isLoading } = useLoad((abort) => preview(JSON.parse(settled), abort), [settled]);
    const times = value === 1 ? 'once' : `${formatCount(value ?? 0)} times`;
    const verb = subscription.subject === 'lines' && isPerOccurrence(subscription) ? 'matched' : 'fired';
    const outcome = value
        ? `It would have ${verb} ${times} in the last day.`
        : `It would not have ${verb} in the last day.`;
    const repeat = {
        any: subscription.subject === 'runs' ? '' : 'Each kind of line is sent at once, and its repeats every 15 minutes.',
        new: 'A kind is new if its service has not logged it for a week.',
        more: 'It fires again after the count has fallen.',
        none: 'It fires again after a match.',
    }[subscription.condition];
    if (error && settled === key)
        return _jsx(Failure, { name: "Preview", error: error });
    return (_jsxs("p", { class: "preview", role: "status", children: [isLoading || settled !== key ? 'Checking the last day…' : outcome, " ", _jsx("span", { class: "muted", children: repeat })] }));
}
function Channel({ receivers, channel, onChange, }) {
    const testing = useAction();
    const tested = useSignal('');
    if (!channel && receivers.has_alertmanager)
        return _jsx("p", { children: "Alerts go to Alertmanager." });
    if (!channel)
        return (_jsxs("p", { class: "warning", children: ["This will reach nobody until the server has a channel. Start it with", ' ', _jsx("code", { children: "skald serve --notify-url URL" }), ", where URL is a Slack or other webhook."] }));
    const test = async () => {
        tested.value = '';
        await testChannel(channel);
        tested.value = channel;
    };
    return (_jsxs(_Fragment, { children: [_jsxs("div", { class: "condition", children: [_jsxs("label", { children: ["Send to", _jsx("select", { "aria-label": "Channel", value: channel, onChange: onChange, children: [...new Set([...receivers.channels, channel])].map((name) => (_jsx("option", { value: name, children: receivers.channels.includes(name) ? name : `${name} (removed)` }))) })] }), _jsx("button", { type: "button", class: "link", onClick: () => testing.run(test), children: "Send a test message" }), _jsx("span", { role: "status", children: testing.isRunning ? 'Sending…' : tested.value === channel && 'Delivered.' })] }), testing.error && _jsxs("p", { role: "alert", children: ["Not delivered: ", testing.error] })] }));
}
