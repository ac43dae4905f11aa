// A real OpenID Connect provider (`oidc-provider`) with its built-in login form, and a Skald server that trusts it.
import { createHash, generateKeyPairSync, randomUUID, sign } from 'node:crypto'
import { once } from 'node:events'
import { writeFileSync } from 'node:fs'
import { createServer } from 'node:http'
import { join } from 'node:path'
import { Server, makeEntries, tempDir } from './harness.mjs'

/** Has characters that HTTP basic authentication must escape. */
const CLIENT_SECRET = 'client secret:+%/='
const SHIPPER_TOKEN = 'shipper-token-0123456789abcdef0123456789'
/** Generated in advance, because that can take seconds, and Skald's first request to the provider has a timeout. */
const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 })
const GROUPS = {
  ada: ['team-a'],
  olga: ['platform'],
  nina: ['visitors'],
  // Her ID token needs three cookies.
  mary: [...Array.from({ length: 150 }, () => randomUUID()), 'team-a'],
}
const USERS = `
tokens:
  - {name: shipper, sha256: ${createHash('sha256').update(SHIPPER_TOKEN).digest('hex')}, tenants: ["*"], permissions: [write]}
groups:
  - {name: team-a, tenants: [prod], permissions: [read], selectors: ['{namespace="team-a"}']}
  - name: platform
    grants:
      - {tenants: [prod, staging, _audit], permissions: [read]}
      - {tenants: ["*"], permissions: [admin]}
`

/** Starts an HTTP server that the test runner closes. */
export async function listen(handler) {
  const http = createServer(handler).listen(0, '127.0.0.1')
  await once(http, 'listening')
  const listener = {
    port: http.address().port,
    close() {
      Server.open.delete(listener)
      http.close()
      http.closeAllConnections()
    },
  }
  Server.open.add(listener)
  return listener
}

/** `publicUrl` is the address of a proxy before Skald. `users` is added to the users file. */
export async function startWithProvider({ publicUrl, isPublicClient = false, users = '' } = {}) {
  const { default: Provider } = await import('oidc-provider')
  // The provider needs Skald's port and Skald needs the provider's, so the first requests wait.
  let setHandler
  const handler = new Promise((resolve) => (setHandler = resolve))
  const listener = await listen(async (request, response) => (await handler)(request, response))
  // For cookies, this is another site than Skald's 127.0.0.1.
  const issuer = `http://localhost:${listener.port}`

  const file = join(tempDir, `${randomUUID()}.yaml`)
  writeFileSync(file, USERS + users)
  const secret = isPublicClient ? {} : { client_secret: CLIENT_SECRET }
  const oidc = { issuer, audiences: ['skald-api'], client_id: 'skald-ui', scopes: ['openid', 'groups'], ...secret }
  const config = JSON.stringify({ auth: { file, oidc }, server: { http_allowed_origins: ['*'] } })
  const server = await Server.start('sso', config)

  // The provider warns that its in-memory store and its login form are only for development.
  const { warn } = console
  console.warn = () => {}
  const provider = new Provider(issuer, {
    clients: [
      {
        client_id: 'skald-ui',
        redirect_uris: [`${publicUrl ?? server.url}/auth/callback`],
        token_endpoint_auth_method: isPublicClient ? 'none' : 'client_secret_basic',
        ...secret,
      },
      { client_id: 'job', client_secret: 'job', grant_types: ['client_credentials'], response_types: [] },
    ],
    jwks: { keys: [{ ...privateKey.export({ format: 'jwk' }), kid: 'key' }] },
    cookies: { keys: [randomUUID()] },
    pkce: { required: () => true },
    claims: { openid: ['sub'], groups: ['groups'] },
    conformIdTokenClaims: false,
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, groups: GROUPS[sub] }) }),
    extraTokenClaims: () => ({ groups: ['team-a'] }),
    features: {
      clientCredentials: { enabled: true },
      resourceIndicators: {
        getResourceServerInfo: (_, resource) => ({
          scope: '',
          audience: resource.replace('urn:', ''),
          accessTokenFormat: 'jwt',
        }),
      },
    },
    ttl: Object.fromEntries(
      ['AccessToken', 'ClientCredentials', 'Grant', 'IdToken', 'Interaction', 'Session'].map((name) => [
        name,
        3600,
      ]),
    ),
  })
  console.warn = warn
  setHandler(provider.callback())

  const push = (tenant, namespace, values) => {
    server.headers = { Authorization: `Bearer ${SHIPPER_TOKEN}`, 'X-Scope-OrgID': tenant }
    return server.push([{ stream: { namespace, app: `${namespace}-shop` }, values }])
  }
  await push(
    'prod',
    'team-a',
    makeEntries(20, (i) => `order ${i} of team a`),
  )
  await push(
    'prod',
    'team-b',
    makeEntries(20, (i) => `order ${i} of team b`),
  )
  await push(
    'staging',
    'team-a',
    makeEntries(3, (i) => `rehearsal ${i}`),
  )

  return {
    server,
    config,
    issuer,
    push,
    stopProvider: listener.close,
    /** Returns an access token from the client credentials flow. */
    async accessToken(audience) {
      const response = await fetch(`${issuer}/token`, {
        method: 'POST',
        headers: { Authorization: `Basic ${btoa('job:job')}` },
        body: new URLSearchParams({ grant_type: 'client_credentials', resource: `urn:${audience}` }),
      })
      return (await response.json()).access_token
    },
    /** Returns `token` as if the provider had issued it long ago. */
    expire(token) {
      const [header, claims] = token.split('.')
      const expired = { ...JSON.parse(Buffer.from(claims, 'base64url')), iat: 1000, exp: 2000 }
      const signed = `${header}.${Buffer.from(JSON.stringify(expired)).toString('base64url')}`
      return `${signed}.${sign('sha256', Buffer.from(signed), privateKey).toString('base64url')}`
    },
  }
}
