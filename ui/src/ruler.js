/** Client for the ruler: the rules and their alerts, the groups of subscriptions, and notifications. */
import { signal } from '@preact/signals';
import { useLayoutEffect } from 'preact/hooks';
import { DEADLINE_MS, get, precondition, request } from './api';
import { useLoad } from './load';
import { view } from './state';
import { MUTED_ANNOTATION, NAMESPACE } from './subscription';
/** The ruler loads a change in the background, and another ruler a little later. */
const RELOAD_DELAYS_MS = [200, 1000, 3000];
const REFRESH_INTERVAL_MS = 15_000;
/** The same while the Alerts page is open. */
export const PAGE_REFRESH_INTERVAL_MS = 5000;
export const rules = signal({ isLoading: true });
const changes = signal(0);
/** Keeps `rules` up to date, for the header of every page. */
export function useRules() {
    const isShown = view.value.tab === 'alerts';
    const loaded = useLoad(async (abort) => {
        const { data } = await get('prometheus/api/v1/rules', abort);
        return (data.groups ?? []).flatMap((group) => group.rules.map((rule) => ({ ...rule, group })));
    }, [isShown, changes.value], { refreshMs: isShown ? PAGE_REFRESH_INTERVAL_MS : REFRESH_INTERVAL_MS, deadlineMs: DEADLINE_MS });
    useLayoutEffect(() => void (rules.value = loaded), [loaded.value, loaded.error]);
}
const reloadSoon = () => RELOAD_DELAYS_MS.forEach((delay) => setTimeout(() => changes.value++, delay));
export const useNotifications = (refreshMs = 0) => useLoad((abort) => get('api/v1/notifications', abort), [], { refreshMs, deadlineMs: DEADLINE_MS });
export const testChannel = (channel) => request(`api/v1/channels/${encodeURIComponent(channel)}/test`, {}, { method: 'POST' });
const NAMESPACE_PATH = `loki/api/v1/rules/${NAMESPACE}`;
const groupPath = (name) => `${NAMESPACE_PATH}/${encodeURIComponent(name)}`;
export async function fetchGroup(name) {
    const response = await request(groupPath(name), { format: 'json' }, { cache: 'no-store' });
    return { group: await response.json(), version: response.headers.get('ETag') ?? '' };
}
/** Replaces the group if it still has `version`. Without one, creates it. */
export async function storeGroup(group, version) {
    await request(NAMESPACE_PATH, {}, { method: 'POST', body: JSON.stringify(group), headers: precondition(version) });
    reloadSoon();
}
export async function deleteGroup(name) {
    await request(groupPath(name), {}, { method: 'DELETE' });
    reloadSoon();
}
/** Mutes all rules of the group until `time`, or unmutes them. */
export async function muteGroup(name, time) {
    const { group, version } = await fetchGroup(name);
    for (const rule of group.rules.filter(({ alert }) => alert)) {
        const { [MUTED_ANNOTATION]: _, ...others } = rule.annotations ?? {};
        rule.annotations = time ? { ...others, [MUTED_ANNOTATION]: time.toISOString() } : others;
    }
    await storeGroup(group, version);
}
/** Returns the group as a rule file. */
export async function exportGroup(name) {
    const yaml = await (await request(groupPath(name), {}, { cache: 'no-store' })).text();
    return `groups:\n- ${yaml.trimEnd().replace(/\n(?=.)/g, '\n  ')}\n`;
}
