import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The account menu, the notice of a label policy, and the pages for users who can see no logs. */
import { ALL_TENANTS, AUDIT_TENANT, readableTenants, tenantAccess } from './account';
import { account, needsTenant, signInUrl, signOut, switchTenant, tenant } from './api';
import { Menu } from './menus';
import { showToast } from './state';
/** The server prefixes the names from a provider, to tell them from those in its users file. */
const displayName = ({ name, kind }) => (kind === 'oidc' ? name.replace(/^oidc:/, '') : name);
const onSignOut = () => signOut().catch((error) => showToast(`Failed to sign out: ${error.message}`));
/** Shows who is signed in, and offers the account's tenants. */
export function AccountMenu({ account }) {
    const readable = readableTenants(account);
    const named = readable.filter((id) => id !== ALL_TENANTS);
    const current = tenant.value || named[0];
    return (_jsx(Menu, { icon: "user", label: tenant.value ? `${current} · ${displayName(account)}` : displayName(account), title: "Account", children: (close) => (_jsxs("div", { class: "options account", children: [_jsxs("p", { children: ["Signed in as ", _jsx("strong", { children: displayName(account) })] }), _jsx("h2", { children: "Tenant" }), [...new Set([...named, current])].map((id) => (_jsx("button", { "aria-pressed": id === current, onClick: id === current ? close : () => switchTenant(id), children: id === AUDIT_TENANT ? `${id} (audit log)` : id }, id))), readable.includes(ALL_TENANTS) && (_jsx("button", { onClick: () => (needsTenant.value = true), children: "Other tenant\u2026" })), account.session && _jsx("hr", {}), account.session && _jsx("button", { onClick: onSignOut, children: "Sign out" })] })) }));
}
/** Says which streams the account is limited to, so that missing logs are not mistaken for lost logs. */
export function PolicyNotice() {
    const selectors = tenant.value
        .split('|')
        .flatMap((id) => (account.value && tenantAccess(account.value, id)?.selectors.read) ?? []);
    if (!selectors.length)
        return null;
    return (_jsxs("section", { class: "policy", "aria-label": "Label policy", children: ["Your account sees only streams that match", ' ', selectors.map((selector, index) => [index > 0 && ' or ', _jsx("code", { children: selector })])] }));
}
export function NoAccess({ account }) {
    return (_jsx("main", { class: "single", children: _jsxs("div", { class: "empty notice", children: [_jsx("h1", { children: "You have no access to logs" }), _jsxs("p", { children: ["You are signed in as ", _jsx("strong", { children: displayName(account) }), ", but this account may not read any tenant.", ' ', account.kind === 'oidc'
                            ? 'Ask an administrator to add you to a group that has access, and then sign in again.'
                            : 'Ask an administrator for the read permission.'] }), account.session && (_jsx("button", { class: "primary", onClick: onSignOut, children: "Sign out" }))] }) }));
}
/** Shown for a link to a tenant that the account may not read. */
export function RefusedTenant({ account, id }) {
    return (_jsx("main", { class: "single", children: _jsxs("div", { class: "empty notice", children: [_jsx("h1", { children: "You have no access to this tenant" }), _jsxs("p", { children: ["This link shows logs of the tenant ", _jsx("strong", { children: id }), ", which ", _jsx("strong", { children: displayName(account) }), ' ', "may not read. Ask an administrator for access."] }), _jsx("a", { class: "link", href: location.pathname, children: "Show my own logs" })] }) }));
}
export function SignedOut() {
    return (_jsx("main", { class: "single", children: _jsxs("div", { class: "empty notice", children: [_jsx("h1", { children: "You have signed out" }), _jsx("p", { children: "You may still be signed in to other applications of your organization." }), _jsx("button", { class: "primary", onClick: () => location.assign(signInUrl()), children: "Sign in" })] }) }));
}
