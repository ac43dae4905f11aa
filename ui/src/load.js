/** The hook with which components load data. */
import { computed, signal, useSignal } from '@preact/signals';
import { useEffect } from 'preact/hooks';
import { isReachable, offline, receivedWarnings, tenant } from './api';
import { refreshCount } from './state';
/** Calls `load`, and again whenever `inputs` or the tenant change, or the view is refreshed. Aborts outdated calls. */
export function useLoad(load, inputs, { refreshMs = 0, deadlineMs } = {}) {
    const key = JSON.stringify([inputs, refreshCount.value, tenant.value]);
    const result = useSignal({ key: '' });
    const refreshes = useSignal(0);
    useEffect(() => {
        const abort = new AbortController();
        const previous = result.value.key === key ? result.value : undefined;
        withDeadline(load(abort.signal, !!previous), deadlineMs)
            .then((value) => ({ value, warnings: receivedWarnings.get(abort.signal) }), (cause) => ({ ...previous, error: cause.message, isStale: previous?.value !== undefined }))
            .then((outcome) => {
            if (!abort.signal.aborted)
                result.value = { ...outcome, key, isRefreshed: !!previous };
            abort.abort();
        });
        return () => abort.abort();
    }, [key, refreshes.value]);
    const { value, error, isStale, isRefreshed = false, warnings } = result.value;
    const isLoading = result.value.key !== key;
    const delayMs = typeof refreshMs === 'number' ? refreshMs : value && refreshMs(value, isRefreshed);
    useEffect(() => {
        if (isLoading || !delayMs)
            return;
        const timer = setInterval(() => {
            if (document.hidden)
                return;
            clearInterval(timer);
            refreshes.value++;
        }, delayMs);
        return () => clearInterval(timer);
    }, [isLoading, delayMs, result.value]);
    usePageWarnings(warnings);
    return isLoading ? { value, isLoading } : { value, error, isStale, isRefreshed, isLoading };
}
function withDeadline(work, deadlineMs) {
    if (!deadlineMs)
        return work;
    return new Promise((resolve, reject) => {
        const timer = setTimeout(async () => {
            reject(new Error(`no answer within ${deadlineMs / 1000} s`));
            // A frozen server keeps its connections open, so the parts that only wait for news, like a live tail, look quiet.
            if (!(await isReachable()))
                offline.value = true;
        }, deadlineMs);
        work.then(resolve, reject).finally(() => clearTimeout(timer));
    });
}
const warningLists = signal([]);
/** Why the parts of the page may be incomplete. Most parts get the same warnings, so the header shows each once. */
export const pageWarnings = computed(() => [...new Set(warningLists.value.flat())]);
export function usePageWarnings(warnings = []) {
    useEffect(() => {
        if (!warnings.length)
            return;
        const list = [...warnings];
        warningLists.value = [...warningLists.value, list];
        return () => void (warningLists.value = warningLists.value.filter((other) => other !== list));
    }, [warnings.join()]);
}
/** Returns `value` once it has not changed for `delayMs`. It must be comparable with `===`. */
export function useSettled(value, delayMs) {
    const settled = useSignal(value);
    useEffect(() => {
        const timer = setTimeout(() => (settled.value = value), delayMs);
        return () => clearTimeout(timer);
    }, [value]);
    return settled.value;
}
/** Returns a function that runs one change at a time, and the error of the last. */
export function useAction() {
    const isRunning = useSignal(false);
    const error = useSignal('');
    const run = async (action) => {
        if (isRunning.value)
            return;
        isRunning.value = true;
        error.value = '';
        await action().catch((cause) => (error.value = cause.message));
        isRunning.value = false;
    };
    return { run, error: error.value, isRunning: isRunning.value };
}
