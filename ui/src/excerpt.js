/** Shortens a long line so that what a search has found in it is in view. */
/** The characters that stay before the match. */
const LEAD = 20;
/** Returns `line` without the text that pushes its best matches beyond `width` characters. */
export function revealMatch(line, highlight, width) {
    const matches = line.length > width ? [...line.matchAll(highlight)].filter(([text]) => text).slice(0, 200) : [];
    const head = Math.floor(width / 5);
    /** How much of the search is in a part of the line. A repeated word counts once. */
    const score = (from, to) => {
        const within = matches.filter(({ index, 0: text }) => index >= from && index + Math.min(text.length, width / 2) <= to);
        return [...new Set(within.map(([text]) => text.toLowerCase()))].join('').length;
    };
    let best = { start: 0, score: score(0, width) };
    for (const { index } of matches) {
        const start = index - Math.min(LEAD, head);
        const shown = score(index, start + width - head - 3);
        if (start > head + 3 && shown > best.score)
            best = { start, score: shown };
    }
    return best.start ? `${line.slice(0, head)} … ${line.slice(best.start)}` : line;
}
