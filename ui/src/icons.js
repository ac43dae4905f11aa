import { jsx as _jsx } from "preact/jsx-runtime";
/** Inline SVG icons on a 16 × 16 grid. */
const PATHS = {
    search: 'M7 12A5 5 0 1 0 7 2a5 5 0 0 0 0 10Zm3.6-1.4L14 14',
    clock: 'M8 14A6 6 0 1 0 8 2a6 6 0 0 0 0 12ZM8 4.8V8l2.2 1.6',
    history: 'M2.5 8a5.5 5.5 0 1 0 1.7-4L2.5 5.6M2.5 2.6v3h3M8 5.2V8l2 1.4',
    down: 'm4 6 4 4 4-4',
    right: 'm6 4 4 4-4 4',
    calendar: 'M3 4h10v9.5H3zM3 7h10M5.5 2.3V5M10.5 2.3V5',
    close: 'm4 4 8 8M12 4l-8 8',
    include: 'M8 3v10M3 8h10',
    exclude: 'M3 8h10',
    copy: 'M6 5.5h7v8H6zM10 5.5v-3H3v8h3',
    link: 'M6.6 9.4 9.4 6.6M7.5 4.7l1.2-1.2a2.7 2.7 0 0 1 3.8 3.8l-1.2 1.2M8.5 11.3l-1.2 1.2a2.7 2.7 0 0 1-3.8-3.8l1.2-1.2',
    context: 'M3 3h10M3 13h10M3 8h10M8 3',
    bars: 'M3.5 13V8M8 13V3M12.5 13V6',
    column: 'M3 3h10v10H3zM8 3v10',
    download: 'M8 2.5v7.5M4.8 7 8 10.2 11.2 7M3 13.2h10',
    fields: 'M3 4h4M3 8h4M3 12h4M10 4h3M10 8h3M10 12h3',
    pause: 'M5.5 3.5v9M10.5 3.5v9',
    play: 'M5 3.2v9.6L12.6 8z',
    moon: 'M13 9.3A5.5 5.5 0 0 1 6.7 3a5.5 5.5 0 1 0 6.3 6.3Z',
    correlate: 'M4 3v4a2 2 0 0 0 2 2h4a2 2 0 0 1 2 2v2M4 3l-1.5 1.5M4 3l1.5 1.5',
    bolt: 'M9 2 4 9h4l-1 5 5-7H8z',
    user: 'M8 8a2.7 2.7 0 1 0 0-5.4A2.7 2.7 0 0 0 8 8ZM3 13.5c.5-2.2 2.5-3.3 5-3.3s4.5 1.1 5 3.3',
    chart: 'M2.5 3v10h11M5 10l2.5-3.5 2 2L13 4',
    external: 'M7 3.5H3.5v9h9V9M9.5 3H13v3.5M13 3 7.5 8.5',
    bell: 'M4 11V7a4 4 0 0 1 8 0v4l1.2 1.2H2.8zM6.8 14h2.4',
    bookmark: 'M4.5 2.5h7v11L8 11l-3.5 2.5z',
    more: 'M3.5 8h.01M8 8h.01M12.5 8h.01',
};
export function Icon({ name }) {
    return (_jsx("svg", { class: "icon", viewBox: "0 0 16 16", width: "16", height: "16", "aria-hidden": "true", children: _jsx("path", { d: PATHS[name], fill: "none", stroke: "currentColor", "stroke-width": "1.5", "stroke-linecap": "round", "stroke-linejoin": "round" }) }));
}
