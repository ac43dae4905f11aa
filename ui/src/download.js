/** Exports the complete result of a query. The server streams it, and the browser writes it to a file. */
import { activeQueries, apiUrl, fetchEntries, request, tenant } from './api';
export const FORMATS = [
    ['text', 'txt', 'Text'],
    ['json', 'jsonl', 'JSON Lines'],
    ['csv', 'csv', 'CSV'],
    ['parquet', 'parquet', 'Parquet'],
];
const PROGRESS_INTERVAL_MS = 400;
/** Resolves when the server has sent all lines. Calls `onProgress` with the number of lines sent so far. */
export async function download(query, span, format, onProgress) {
    const range = { query, start: span.start, end: span.end, direction: 'forward' };
    // Validate the query first, so that an error is shown in the UI instead of being saved to the file.
    await fetchEntries({ ...range, limit: 1, cursor: '' });
    // The tag identifies this download in the list of active queries.
    const tags = `download=${Math.random().toString(36).slice(2)}`;
    const params = { ...range, format, tags };
    let failure;
    if (!tenant.value)
        saveUrl(apiUrl('api/v1/entries', params).href, fileName(format));
    else
        downloadAsBlob(params, format).catch((error) => (failure = error));
    while (true) {
        await new Promise((resolve) => setTimeout(resolve, PROGRESS_INTERVAL_MS));
        if (failure)
            throw failure;
        const running = (await activeQueries()).find((active) => active.tags === tags);
        if (!running)
            return;
        onProgress(running.entries);
    }
}
/** Buffers the response in a blob and saves it. Used when a tenant header is needed, which a link cannot send. */
async function downloadAsBlob(params, format) {
    saveBlob(await (await request('api/v1/entries', params)).blob(), fileName(format));
}
const fileName = (format) => `logs.${FORMATS.find(([name]) => name === format)[1]}`;
export const saveText = (text, name) => saveBlob(new Blob([text]), name);
export function saveCsv(rows, name) {
    // A spreadsheet would run a logged value that looks like a formula.
    const cell = (value) => {
        const text = /^[=+\-@\t\r]./s.test(`${value}`) && isNaN(Number(value)) ? `'${value}` : `${value}`;
        return /[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
    };
    saveText(rows.map((row) => `${row.map(cell)}\r\n`).join(''), name);
}
function saveBlob(blob, name) {
    const url = URL.createObjectURL(blob);
    saveUrl(url, name);
    setTimeout(() => URL.revokeObjectURL(url), 60_000);
}
function saveUrl(url, name) {
    const link = document.createElement('a');
    link.href = url;
    link.download = name;
    link.click();
}
