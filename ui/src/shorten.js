/** Shortens names so that they can still be told apart. Pod names, for example, often differ only at the end. */
/** Chooses how to fit `names` into `maxWidth` characters: by their ends, or else where they start to differ. */
export function planShortening(names, maxWidth) {
    const sorted = [...new Set(names)].sort();
    const longest = Math.max(0, ...sorted.map((name) => name.length));
    if (longest <= maxWidth)
        return { width: longest };
    const long = sorted.filter((name) => name.length > maxWidth);
    let common = 0;
    while (common < long[0].length && long[0][common] === long.at(-1)[common])
        common++;
    const ends = { width: maxWidth };
    const excerpt = { width: maxWidth, start: Math.max(0, common - 8) };
    const path = { width: maxWidth, isPath: true };
    const countDistinct = (plan) => new Set(long.map((name) => shorten(name, plan))).size;
    if (long.every((name) => name.includes('/')) && countDistinct(path) >= countDistinct(ends))
        return path;
    return countDistinct(excerpt) > countDistinct(ends) ? excerpt : ends;
}
export function shorten(name, { width, start, isPath }) {
    if (name.length <= width)
        return name;
    if (isPath)
        return `…${name.slice(1 - width)}`;
    const head = Math.floor(width / 3);
    if (start === undefined)
        return `${name.slice(0, head)}…${name.slice(head + 1 - width)}`;
    const end = start + width - 2;
    return `${start ? '…' : ''}${name.slice(start, end)}${end < name.length ? '…' : ''}`;
}
