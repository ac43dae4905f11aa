/** Numeric chart axes: bounds, round ticks and their labels. */
const SUFFIXES = ['', ' k', ' M', ' G', ' T'];
/** Formats a number with at most `digits` significant digits, such as `0.6931`, `1e-5` or `12.5 k`. */
export function formatValue(value, digits = 4) {
    if (!Number.isFinite(value))
        return String(value).replace('Infinity', value > 0 ? '+Inf' : 'Inf');
    const round = (number) => Number(number.toPrecision(digits));
    const magnitude = Math.abs(round(value));
    if (magnitude >= 1e15 || (magnitude && magnitude < 1e-3))
        return value.toExponential(digits - 1).replace(/\.?0*e\+?/, 'e');
    const thousands = magnitude < 1e4 ? 0 : Math.floor(Math.log10(magnitude) / 3);
    return round(value / 1000 ** thousands) + SUFFIXES[thousands];
}
/** Returns the smallest of 1, 2 or 5 times a power of ten that divides the interval into at most `count` parts. */
function roundStep(min, max, count) {
    const least = Math.max(max / count - min / count, 1e-300);
    const unit = 10 ** Math.floor(Math.log10(least));
    return unit * ([1, 2, 5].find((factor) => factor * unit >= least) ?? 10);
}
/** Returns an axis from `min` to `max` with at most `count` intervals between ticks, each at least `minStep` long. */
export function linearAxis(min, max, count, minStep = 0) {
    const step = Math.max(minStep, roundStep(min, max, count));
    const first = Math.ceil(min / step - 1e-9);
    const values = Array.from({ length: count + 1 }, (_, i) => (first + i) * step);
    return {
        // The halves cannot overflow.
        position: (value) => (value / 2 - min / 2) / (max / 2 - min / 2),
        ticks: values.filter((value) => value - max <= step * 1e-9).map((value) => [value, formatValue(value, 14)]),
    };
}
/** Returns an interval around `min` and `max` that is wide enough to be divided. */
export function widen(min, max) {
    if (min > max)
        return [0, 1];
    if (max - min > Math.max(Math.abs(max) * 1e-11, 1e-290))
        return [min, max];
    const margin = Math.abs(max) > 1e-290 ? Math.abs(max) / 2 : 1;
    return [min ? clamp(min - margin) : 0, clamp(max + margin)];
}
const clamp = (value) => Math.max(-Number.MAX_VALUE, Math.min(Number.MAX_VALUE, value));
/** Returns a vertical axis for values from `min` to `max`, which must be positive if `isLogarithmic`. */
export function valueAxis(min, max, isLogarithmic) {
    const [low, high] = isLogarithmic && min > max ? [1, 10] : widen(min, max);
    if (!isLogarithmic) {
        const step = roundStep(low, high, 5);
        return linearAxis(clamp(Math.floor(low / step) * step), clamp(Math.ceil(high / step) * step), 7, step);
    }
    const [from, to] = [Math.log10(low > 0 ? low : min), Math.log10(high)];
    const margin = (to - from) * 0.03;
    const exponents = linearAxis(from - margin, to + margin, 7, 1);
    const position = (value) => exponents.position(Math.log10(value));
    // Within a few powers of ten, there are too few of them to label the axis.
    const values = to - from < 1
        ? linearAxis(low, high, 6).ticks.map(([value]) => value)
        : to - from < 3
            ? [0, 1, 2, 3].flatMap((i) => [1, 2, 5].map((factor) => factor * 10 ** (Math.floor(from) + i)))
            : exponents.ticks.map(([exponent]) => 10 ** exponent);
    const visible = values.filter((value) => position(value) >= 0 && position(value) <= 1);
    return { position, ticks: visible.map((value) => [value, formatValue(value, 14)]) };
}
