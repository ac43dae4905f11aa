/** HTTP client for the Loki API and for Skald's extensions under `api/v1`. The UI has no private endpoints. */
import { signal } from '@preact/signals';
import { initialTenant, mayRead, readableTenants, tenantAccess } from './account';
/** Root of the API, including any path prefix that a proxy adds. */
const BASE_URL = new URL('../', import.meta.url);
export const linkedTenant = () => new URLSearchParams(location.search).get('tenant') ?? '';
/** Value of the `X-Scope-OrgID` header. Empty if the server determines the tenant itself. */
export const tenant = signal(linkedTenant() || (localStorage.getItem('tenant') ?? ''));
/** The tenant that the URL names, if the account may not read it. */
export const refusedTenant = signal('');
export const needsTenant = signal(false);
/** True from when a request finds the server unreachable, until one gets an answer. */
export const offline = signal(false);
/** Undefined if the server does not authenticate, or could not be reached. */
export const account = signal(undefined);
export const accountError = signal('');
export const isSignedOut = signal(false);
/** How long to wait for an answer that takes no search. The server itself ends a search that takes too long. */
export const DEADLINE_MS = 10_000;
const fetchAccount = () => fetch(new URL('api/v1/whoami', BASE_URL), { signal: AbortSignal.timeout(DEADLINE_MS) });
/** Resolves when the account and its tenant are known. `index.html` preloads the response. */
export const accountLoaded = fetchAccount()
    .then(async (response) => {
    if (response.status === 401)
        return location.assign(signInUrl());
    if (!response.ok)
        throw await toError(response);
    const body = await response.json();
    if (body.kind === 'anonymous')
        return;
    account.value = body;
    // The logs of another tenant must not appear under a link's search.
    if (linkedTenant() && !mayRead(body, linkedTenant()))
        return void (refusedTenant.value = linkedTenant());
    const initial = initialTenant(body, tenant.value);
    tenant.value = initial ?? '';
    needsTenant.value = initial === undefined;
})
    .catch((error) => void (accountError.value = error.message));
/** Returns the current tenant, also if it needs no header. Empty if only the server knows it. */
export const tenantName = () => tenant.value || (account.value && !needsTenant.value && readableTenants(account.value)[0]) || '';
/** Returns false if the server would refuse an action in the current tenant. */
export function may(permission) {
    if (!account.value)
        return true;
    if (permission === 'operate')
        return account.value.operate;
    return tenantAccess(account.value, tenant.value)?.permissions.includes(permission) ?? false;
}
/** Reloads the page in another tenant, which discards everything that was loaded from the current one. */
export function switchTenant(id) {
    localStorage.setItem('tenant', id);
    const url = new URL(location.href);
    url.searchParams.set('tenant', id);
    location.assign(url);
}
/** Returns the URL that signs in and then restores the current view. */
export const signInUrl = () => apiUrl('auth/login', { next: `/${location.search}` });
export async function signOut() {
    await request('auth/logout', {}, { method: 'POST' });
    isSignedOut.value = true;
}
const SIGN_IN_TIMEOUT_MS = 30_000;
let renewal;
/** Signs in again if the session has ended. Any other 401 would recur after that, and so cause a loop. */
async function renewSession() {
    const hasEnded = (await fetchAccount().catch(() => undefined))?.status === 401;
    if (!hasEnded || isSignedOut.value)
        return void (renewal = undefined);
    location.assign(signInUrl());
    // The view stays free of errors until the browser has left. The user may also cancel the navigation.
    await new Promise((resolve) => setTimeout(resolve, SIGN_IN_TIMEOUT_MS));
    renewal = undefined;
}
/** Like `fetch`, but names the tenant, and signs in again if the session has ended. */
async function fetchAsAccount(url, options = {}) {
    await accountLoaded;
    const headers = new Headers(options.headers);
    if (tenant.value)
        headers.set('X-Scope-OrgID', tenant.value);
    const response = await fetch(url, { ...options, headers });
    if (response.status !== 401 || !account.value?.session)
        return response;
    await (renewal ??= renewSession());
    // Another tab may have signed in meanwhile.
    return fetch(url, { ...options, headers });
}
/** Merges label sets into an object without a prototype, so that `constructor` is a name like any other. */
export const toLabels = (...sets) => Object.assign(Object.create(null), ...sets);
export class ApiError extends Error {
    status;
    constructor(status, message) {
        super(message);
        this.status = status;
    }
}
/** Builds the URL of an endpoint, omitting empty parameters. */
export function apiUrl(path, params) {
    const url = new URL(path, BASE_URL);
    for (const [name, value] of Object.entries(params)) {
        if (value !== '')
            url.searchParams.set(name, String(value));
    }
    return url;
}
/** Why the answers to the requests with one signal may be incomplete. `useLoad` shows these above the page. */
export const receivedWarnings = new WeakMap();
function recordWarnings(abort, warnings) {
    if (abort)
        receivedWarnings.set(abort, [...new Set([...(receivedWarnings.get(abort) ?? []), ...warnings])]);
}
const headerWarnings = (response) => response.headers.get('x-skald-warning')?.split(', ') ?? [];
async function getJson(path, params, abort) {
    const body = await (await request(path, params, { signal: abort })).json();
    // An analysis shows the warnings of its report beside what they concern.
    if (path.startsWith('loki/'))
        recordWarnings(abort, body.warnings ?? []);
    return body;
}
/** Returns true if the server answers, even that it is not ready. A 502 comes from a proxy. */
export const isReachable = () => fetch(new URL('ready', BASE_URL), { signal: AbortSignal.timeout(DEADLINE_MS) }).then(({ status }) => status !== 502, () => false);
/** Proxies commonly reject request lines of more than 8 KB. */
const MAX_URL_LENGTH = 4096;
/** Sends a request, as a form if its URL would be too long. Throws `ApiError` unless the status is 2xx. */
export async function request(path, params = {}, options = {}) {
    const headers = { Accept: 'application/json', 'X-Loki-Response-Encoding-Flags': 'categorize-labels' };
    const url = apiUrl(path, params);
    const form = url.href.length > MAX_URL_LENGTH && { method: 'POST', body: new URLSearchParams(url.search) };
    if (form)
        url.search = '';
    const requestedTenant = tenant.value;
    const response = await fetchAsAccount(url, { headers, ...form, ...options }).catch((error) => {
        if (error.name === 'TimeoutError')
            throw new ApiError(504, 'the server did not answer in time');
        if (options.signal?.aborted)
            throw error;
        return new Response('the server cannot be reached', { status: 502 });
    });
    if (response.ok) {
        offline.value = false;
        recordWarnings(options.signal, headerWarnings(response));
        return response;
    }
    const error = await toError(response);
    // A gateway may fail to reach only the ruler. Then only the parts that need it fail.
    offline.value = error.status === 502 && !(await isReachable());
    // The user may have entered a tenant since the request was sent.
    if (error.status === 401 && error.message.includes('org id') && tenant.value === requestedTenant)
        needsTenant.value = true;
    throw error;
}
async function toError(response) {
    // A web page comes from a proxy.
    const text = response.headers.get('Content-Type')?.includes('html') ? '' : (await response.text()).trim();
    return new ApiError(response.status, text || `the request failed with status ${response.status}`);
}
/** Returns the headers with which a change fails unless its subject has `version`, or without one, does not exist. */
export const precondition = (version) => version ? { 'If-Match': version } : { 'If-None-Match': '*' };
export const isAbort = (error) => error instanceof DOMException && error.name === 'AbortError';
export const isTimeout = (error) => error instanceof ApiError && error.status === 504;
export const isUnavailable = (error) => error instanceof ApiError && [502, 503].includes(error.status);
/** Runs a log query and returns its entries, sorted by timestamp in `query.direction`. */
export async function queryLogs(query, abort) {
    const body = await getJson('loki/api/v1/query_range', { ...query }, abort);
    if (body.data.resultType !== 'streams')
        throw new ApiError(400, 'expected a log query, got a metric query');
    const entries = body.data.result.flatMap((result) => result.values.map(([ts, line, extra]) => ({
        ts,
        line,
        stream: toLabels(result.stream),
        fields: toLabels(extra?.structuredMetadata, extra?.parsed),
        metadata: extra?.structuredMetadata,
    })));
    const sign = query.direction === 'forward' ? 1 : -1;
    return entries.sort((a, b) => (a.ts < b.ts ? -sign : a.ts > b.ts ? sign : 0));
}
/** Returns one page of entries and the cursor of the next page. The cursor is empty after the last page. */
export async function fetchEntries(query, abort) {
    const response = await request('api/v1/entries', { ...query }, { signal: abort });
    const next = response.headers.get('x-next-cursor') ?? '';
    const text = await response.text();
    const entries = text
        .split('\n')
        .filter((line) => line)
        .map((line) => {
        const { timestamp, line: logLine, labels, metadata, parsed } = JSON.parse(line);
        return {
            ts: rfc3339ToNanos(timestamp),
            line: logLine,
            stream: toLabels(labels),
            fields: toLabels(metadata, parsed),
            metadata,
        };
    });
    return { entries, next, warnings: headerWarnings(response) };
}
/** Converts a UTC timestamp such as `2026-01-31T03:15:00.123456789Z` to Unix nanoseconds. */
export function rfc3339ToNanos(text) {
    const [date, fraction = ''] = text.slice(0, -1).split('.');
    return `${Date.parse(`${date}Z`) / 1000}${fraction.padEnd(9, '0')}`;
}
/** Fetches `path` for all tenants, or for the current tenant if the account or a proxy does not permit that. */
export async function getWidest(path, abort) {
    if (!may('operate'))
        return getJson(path, {}, abort);
    return getJson(`${path}/all`, {}, abort).catch((error) => {
        if (![401, 403, 404].includes(error.status))
            throw error;
        return getJson(path, {}, abort);
    });
}
export const activeQueries = async (abort) => (await getWidest('api/v1/active-queries', abort)).queries;
/** Runs a log query and returns only its plan. */
export async function explainLogs(query, abort) {
    return (await getJson('loki/api/v1/query_range', { ...query, explain: 'true' }, abort)).data.stats.explain;
}
/** Evaluates a metric query over a time range, and passes its plan to `onPlan`. `step` is in seconds. */
export async function queryRange(query, start, end, step, abort, onPlan) {
    const params = { query, start, end, step, explain: onPlan ? 'true' : '' };
    const body = await getJson('loki/api/v1/query_range', params, abort);
    onPlan?.(body.data.stats.explain);
    return body.data.result.map((result) => ({
        metric: toLabels(result.metric),
        values: result.values.map(([time, value]) => [time, Number(value.replace('Inf', 'Infinity'))]),
    }));
}
/** Evaluates a metric query at one instant and returns the samples in descending order of value. */
export async function queryInstant(query, time, abort) {
    const body = await getJson('loki/api/v1/query', { query, time }, abort);
    const samples = body.data.result.map((result) => [
        toLabels(result.metric),
        Number(result.value[1]),
    ]);
    return samples.sort((a, b) => b[1] - a[1]);
}
export async function labelNames(start, end, abort) {
    return (await getJson('loki/api/v1/labels', { start, end }, abort)).data ?? [];
}
export async function labelValues(name, start, end, query = '') {
    const path = `loki/api/v1/label/${encodeURIComponent(name)}/values`;
    return (await getJson(path, query ? { start, end, query } : { start, end })).data ?? [];
}
const MAX_UNDETECTED_LABELS = 20;
/** Returns the labels of the streams, including those that `detected_labels` omits because their values are numbers. */
export async function streamLabels(query, start, end, abort) {
    const get = (path) => getJson(`loki/api/v1/${path}`, { query, start, end }, abort);
    const [detected, all] = await Promise.all([get('detected_labels'), get('labels')]);
    const labels = detected.detectedLabels ?? [];
    const known = new Set(labels.map(({ label }) => label));
    const omitted = (all.data ?? []).filter((name) => !known.has(name) && !name.startsWith('__'));
    const counted = omitted.slice(0, MAX_UNDETECTED_LABELS).map(async (label) => ({
        label,
        cardinality: (await get(`label/${encodeURIComponent(label)}/values`)).data?.length ?? 0,
    }));
    return [...labels, ...(await Promise.all(counted))];
}
export async function fieldValues(name, query, start, end) {
    const path = `loki/api/v1/detected_field/${encodeURIComponent(name)}/values`;
    return (await getJson(path, { query, start, end, line_limit: 1000 })).values ?? [];
}
export async function detectedFields(query, start, end, abort) {
    return (await getJson('loki/api/v1/detected_fields', { query, start, end, line_limit: 500 }, abort)).fields ?? [];
}
/** Returns the coverage of each field column: the fraction of stored entries in blocks that have the column. */
export async function fieldColumns(query, start, end, abort) {
    return toLabels((await getJson('api/v1/field-columns', { query, start, end }, abort)).fields);
}
/** Returns the number of streams that match a selector, and their raw bytes. */
export const indexStats = (query, start, end, abort) => getJson('loki/api/v1/index/stats', { query, start, end }, abort);
/** Fetches JSON from an endpoint. */
export const get = (path, abort, params = {}) => getJson(path, params, abort);
/** Opens a live tail. Returns `undefined` if a tenant header is needed, which browser WebSockets cannot send. */
export function tail(query, start) {
    if (tenant.value)
        return undefined;
    const url = apiUrl('loki/api/v1/tail', { query, start, limit: 1000 });
    url.protocol = url.protocol.replace('http', 'ws');
    return new WebSocket(url);
}
