/** The signed-in account, from `/api/v1/whoami`: what it may do, and which tenant it starts in. */
export const ALL_TENANTS = '*';
export const AUDIT_TENANT = '_audit';
/** Returns the IDs of the tenants that the account may read, possibly including `ALL_TENANTS`. */
export const readableTenants = ({ tenants }) => tenants.filter(({ permissions }) => permissions.includes('read')).map(({ id }) => id);
/** Returns the access to one tenant. An empty `id` stands for the sole readable tenant. */
export function tenantAccess(account, id) {
    const find = (id) => account.tenants.find((tenant) => tenant.id === id);
    return find(id || readableTenants(account)[0]) ?? (id === AUDIT_TENANT ? undefined : find(ALL_TENANTS));
}
/** `ids` is one tenant, or several separated by `|`. */
export const mayRead = (account, ids) => ids.split('|').every((id) => tenantAccess(account, id)?.permissions.includes('read'));
/**
 * Returns the `X-Scope-OrgID` to start with, or `undefined` if the user has to enter one. `previous` may be the
 * choice of another account in this browser. A sole tenant needs no header, which allows WebSocket tails.
 */
export function initialTenant(account, previous) {
    const readable = readableTenants(account);
    if (readable.length <= 1 && !readable.includes(ALL_TENANTS))
        return '';
    if (previous && mayRead(account, previous))
        return previous;
    return readable.find((id) => id !== ALL_TENANTS && id !== AUDIT_TENANT);
}
