import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
import { changedView, navigate, viewToUrl } from './state';
/** Whoever can push logs can name a link, so only web pages are linked, and each shows its host. */
export function WebLink({ url, name }) {
    if (!/^https?:\/\//i.test(url) || !URL.canParse(url))
        return null;
    const { href, host, username, password } = new URL(url);
    if (username || password)
        return null;
    return (_jsx("a", { class: "link", href: href, title: href, target: "_blank", rel: "noopener noreferrer", children: _jsxs("span", { children: ["Open ", _jsx("bdi", { children: name }), " at ", host] }) }));
}
/** A link to another view. It can also be copied, or opened in a new tab. */
export function ViewLink({ change, title, class: className = 'link', isCurrent, children }) {
    const onClick = (event) => {
        if (event.ctrlKey || event.metaKey || event.shiftKey)
            return;
        event.preventDefault();
        navigate(change);
    };
    return (_jsx("a", { class: className, href: viewToUrl(changedView(change)), title: title, "aria-current": isCurrent ? 'page' : undefined, onClick: onClick, children: children }));
}
