/** Time parsing and formatting. Timestamps are Unix nanoseconds, as `bigint` or as decimal strings from the API. */
export const MS = 1000000n;
export const SECOND = 1000000000n;
export const PRESET_RANGES = [
    ['5m', 'Last 5 minutes'],
    ['15m', 'Last 15 minutes'],
    ['1h', 'Last hour'],
    ['3h', 'Last 3 hours'],
    ['12h', 'Last 12 hours'],
    ['1d', 'Last 24 hours'],
    ['3d', 'Last 3 days'],
    ['7d', 'Last 7 days'],
    ['30d', 'Last 30 days'],
    ['365d', 'Last year'],
];
const UNIT_SECONDS = { s: 1, m: 60, h: 3600, d: 86400, w: 604800, y: 31536000 };
/** The server's timestamps are 64-bit integers. */
const MAX_TIMESTAMP = 2n ** 63n - 1n;
export const now = () => BigInt(Date.now()) * MS;
export const secondsToNanos = (seconds) => BigInt(Math.round(seconds * 1000)) * MS;
export function isLive(range) {
    return range.to === 'now';
}
/** Resolves a range to absolute timestamps. An invalid or empty range becomes the hour before its end. */
export function resolveRange(range) {
    const currentTime = now();
    const end = parseTime(range.to, currentTime) ?? currentTime;
    const start = parseTime(range.from, currentTime) ?? end - 3600n * SECOND;
    return start < end ? { start, end } : { start: end - 3600n * SECOND, end };
}
/** Parses `now`, `now-15m`, a Unix time in nanoseconds, milliseconds or seconds, or a date and time. */
export function parseTime(text, currentTime) {
    const time = parseAnyTime(text, currentTime);
    return time !== undefined && time >= -MAX_TIMESTAMP && time <= MAX_TIMESTAMP ? time : undefined;
}
function parseAnyTime(text, currentTime) {
    const relative = text.trim().match(/^now(?:\s*-\s*(\d{1,9})\s*([smhdwy]))?$/);
    if (relative)
        return currentTime - BigInt(Number(relative[1] ?? 0) * (UNIT_SECONDS[relative[2] ?? 's'] ?? 1)) * SECOND;
    if (/^\d+$/.test(text))
        return BigInt(text.length > 14 ? text : text.length > 11 ? `${text}000000` : `${text}000000000`);
    const date = Date.parse(text);
    return Number.isNaN(date) ? undefined : BigInt(date) * MS;
}
export function formatRange(range, utc) {
    const preset = PRESET_RANGES.find(([text]) => range.to === 'now' && range.from === `now-${text}`);
    if (preset)
        return preset[1];
    const { start, end } = resolveRange(range);
    const sameDay = dateTimeParts(start, utc).date === dateTimeParts(end, utc).date;
    const seconds = end - start < 3600n * SECOND ? dateTimeParts(start, utc).time.slice(5, 8) : '';
    const first = formatShort(start, utc) + seconds;
    return `${first} – ${sameDay ? dateTimeParts(end, utc).time.slice(0, 8) : formatShort(end, utc)}`;
}
const pad = (value, digits = 2) => String(value).padStart(digits, '0');
/** Returns the date (`YYYY-MM-DD`) and time (`HH:mm:ss.SSS`) in UTC or the local time zone. */
export function dateTimeParts(timestamp, utc) {
    const date = new Date(Number(timestamp / MS));
    const shifted = utc ? date : new Date(date.getTime() - date.getTimezoneOffset() * 60000);
    const iso = shifted.toISOString();
    return { date: iso.slice(0, 10), time: iso.slice(11, 23) };
}
const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
/** Formats a timestamp as `5 Jan 14:30`, with the year unless it is the current one. */
export function formatShort(timestamp, utc) {
    const { date, time } = dateTimeParts(timestamp, utc);
    const year = date.slice(0, 4);
    const day = `${Number(date.slice(8))} ${MONTHS[Number(date.slice(5, 7)) - 1]}`;
    return `${dateTimeParts(now(), utc).date.startsWith(year) ? day : `${day} ${year}`} ${time.slice(0, 5)}`;
}
/** Returns true if a time of day does not identify a moment in `span`: the span is long, or it ended before today. */
export const needsDate = ({ start, end }, utc) => end - start > 12n * 3600n * SECOND || dateTimeParts(end, utc).date !== dateTimeParts(now(), utc).date;
/** Formats a timestamp for the time picker, as `YYYY-MM-DD HH:mm:ss`. */
export function formatTimeInput(timestamp, utc) {
    const { date, time } = dateTimeParts(timestamp, utc);
    return `${date} ${time.slice(0, 8)}`;
}
const DAY = 86400n * SECOND;
/**
 * Parses time picker input: `14:30`, `yesterday 9:00`, `2 hours ago`, `2026-01-31 03:15`, or any format that
 * `parseTime` accepts.
 */
export function parseTimeInput(text, utc) {
    const input = text.trim().toLowerCase();
    const relative = input.match(/^(\d+)\s*([smhdwy])[a-z]*(\s+ago)?$/);
    if (relative)
        return parseTime(`now-${relative[1]}${relative[2]}`, now());
    const day = input.match(/^(today|yesterday)?\s*(\d\d?:\d\d(?::\d\d)?)?$/);
    if (input && day) {
        const { date } = dateTimeParts(now() - (day[1] === 'yesterday' ? DAY : 0n), utc);
        return parseTimeInput(`${date} ${(day[2] ?? '0:00').padStart(day[2]?.length === 7 ? 8 : 5, '0')}`, utc);
    }
    const full = text.trim().replace(' ', 'T');
    return parseTime(/^\d{4}-\d\d-\d\dT[\d:.]+$/.test(full) && utc ? `${full}Z` : full, now());
}
/** Formats a timestamp relative to now, such as `3 min ago`. */
export function formatAgo(timestamp) {
    const seconds = Math.max(0, Number((now() - timestamp) / SECOND));
    if (seconds < 60)
        return `${seconds} s ago`;
    if (seconds < 3600)
        return `${Math.floor(seconds / 60)} min ago`;
    if (seconds < 86400)
        return `${Math.floor(seconds / 3600)} h ${pad(Math.floor((seconds % 3600) / 60))} ago`;
    return `${Math.floor(seconds / 86400)} d ago`;
}
export function formatDuration(seconds) {
    for (const [unit, name] of [
        [86400, 'd'],
        [3600, 'h'],
        [60, 'min'],
    ]) {
        if (seconds >= unit)
            return `${Math.round((seconds / unit) * 10) / 10} ${name}`;
    }
    return `${Math.round(seconds * 10) / 10} s`;
}
/** Returns about `maxTicks` round clock times between `start` and `end`. All times are Unix seconds. */
export function axisTicks(start, end, maxTicks, utc) {
    const steps = [1, 5, 10, 30, 60, 300, 600, 900, 1200, 1800, 3600, 7200, 10800, 21600, 43200, 86400];
    const step = steps.find((step) => (end - start) / step <= maxTicks) ?? Math.ceil((end - start) / maxTicks / 86400) * 86400;
    const utcOffset = utc ? 0 : new Date(start * 1000).getTimezoneOffset() * 60;
    const first = Math.ceil((start - utcOffset) / step) * step + utcOffset;
    return Array.from({ length: Math.max(0, Math.ceil((end - first) / step)) }, (_, i) => first + i * step);
}
/** Formats an axis label with a precision that suits the length of the axis. */
export function formatTick(tick, spanSeconds, utc) {
    const time = BigInt(tick) * SECOND;
    if (spanSeconds > 4 * 86400)
        return formatShort(time, utc).replace(/ \S+$/, '');
    return spanSeconds > 20 * 3600
        ? formatShort(time, utc)
        : dateTimeParts(time, utc).time.slice(0, spanSeconds < 300 ? 8 : 5);
}
/** Returns the smallest round step, in seconds, that divides the span into at most `maxBuckets` intervals. */
export function niceStep(span, maxBuckets) {
    const minStep = Number((span.end - span.start) / MS) / 1000 / maxBuckets;
    const steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400];
    return steps.find((step) => step >= minStep) ?? Math.ceil(minStep / 86400) * 86400;
}
/**
 * Returns the time and the window of an instant query that covers `span`. A window includes its end but not its start, and
 * is a whole number of milliseconds. The windows of spans that meet one nanosecond after a millisecond meet too.
 */
export function asWindow({ start, end }) {
    const after = (start - 1n) / MS;
    const until = end % MS ? (end - 2n) / MS + 1n : end / MS - 1n;
    return { time: until * MS, window: `${until > after ? until - after : 1n}ms` };
}
