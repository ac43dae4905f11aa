// Single sign-on against a real provider, and the UI for accounts with limited access.
import { spawnSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { request } from 'node:http'
import { Server, binary, checkAccessibility, expect, pageLink, rows, screenshot, waitVisible } from './harness.mjs'
import { listen, startWithProvider } from './provider.mjs'

const DEEP_LINK = `/?${new URLSearchParams({ query: '{app=~".+"} |= "order" != "é&#%"', from: 'now-3h', to: 'now' })}`
const withTenant = (link) => link.replace('?', '?tenant=prod&')

/** Opens `url`, and waits for the provider's login form. */
async function open(page, url) {
  // The provider's pages load a web font.
  await page.route('https://**', (route) => route.abort())
  await page.goto(url, { waitUntil: 'commit' })
  await waitVisible(page.locator('[name=login]'))
}

async function submitLogin(page, name) {
  await page.locator('[name=login]').fill(name)
  await page.locator('[name=password]').fill('any')
  await page.getByRole('button', { name: 'Sign-in' }).click()
}

async function signIn(page, url, name) {
  await open(page, url)
  await submitLogin(page, name)
  await page.getByRole('button', { name: 'Continue' }).click()
}

const button = (page, name) => page.getByRole('button', { name })
const heading = (page, name) => page.getByRole('heading', { name })
const sessionCookies = async (page) =>
  (await page.context().cookies()).filter(({ name }) => name.startsWith('skald_session'))

/** Starts a proxy that strips `/logs`. `route` returns the upstream URL, and may change the request's headers. */
async function startProxy(route) {
  const { port } = await listen((incoming, outgoing) => {
    const headers = { ...incoming.headers, 'x-forwarded-prefix': '/logs' }
    const path = incoming.url.replace(/^\/logs/, '')
    const proxied = request(route(path, headers) + path, { method: incoming.method, headers }, (response) =>
      response.pipe(outgoing.writeHead(response.statusCode, response.headers)),
    )
    incoming.pipe(proxied.on('error', () => outgoing.destroy()))
  })
  return `http://127.0.0.1:${port}/logs`
}

export default {
  async 'signs in to a deep link, and shows only the streams of the group'({ page }) {
    const { server, push, stopProvider } = await startWithProvider()
    const socket = page.waitForEvent('websocket', { timeout: 60_000 })
    // If an earlier step fails, an unhandled rejection would end the whole run.
    socket.catch(() => {})
    await signIn(page, server.url + DEEP_LINK, 'ada')
    await waitVisible(rows(page, 'order 19 of team a'))
    expect(page.url() === server.url + withTenant(DEEP_LINK), `the link is kept: ${page.url()}`)
    expect(!(await rows(page, 'team b').count()), 'the other team is hidden')
    await waitVisible(page.getByRole('region', { name: 'Label policy' }).getByText('{namespace="team-a"}'))
    const [cookie] = await sessionCookies(page)
    expect(cookie.httpOnly && cookie.sameSite === 'Lax', 'scripts and other sites cannot use the cookie')

    // Nothing below needs the provider.
    stopProvider()
    const failures = []
    page.on('response', (response) => response.status() >= 400 && failures.push(response.url()))
    const frame = (await socket).waitForEvent('framereceived', ({ payload }) => payload.includes('live order'))
    for (const team of ['b', 'a'])
      await push('prod', `team-${team}`, [[`${Date.now()}000000`, `live order ${team}`]])
    await frame
    await waitVisible(rows(page, 'live order a'))
    expect(!(await rows(page, 'live order b').count()), 'the tail hides the other team')

    await button(page, 'Share').click()
    const [download] = await Promise.all([page.waitForEvent('download'), button(page, 'Text').click()])
    const text = readFileSync(await download.path(), 'utf8')
    expect(text.includes('order 0 of team a') && !text.includes('team b'), `the download is limited: ${text}`)

    await page.reload()
    await waitVisible(rows(page, 'live order a'))
    await button(page, 'Account: ada').click()
    await checkAccessibility(page)
    await screenshot(page, 'sso-restricted')
    await page.keyboard.press('Escape')
    for (const name of ['Chart', 'Patterns', 'Compare', 'Errors', 'Runs', 'Alerts', 'Status']) {
      const control = page.getByRole('tab', { name }).or(pageLink(page, name))
      await control.click()
      await waitVisible(control.and(page.locator('[aria-selected=true], [aria-current]')))
      await page.locator('.content').getByText('Loading…').first().waitFor({ state: 'hidden' })
    }
    await waitVisible(heading(page, 'Ingestion'))
    expect(!(await heading(page, /Storage|Cluster members/).count()), 'the sections for operators are hidden')
    expect(!failures.length, `no request fails: ${failures}`)
  },

  async 'signs in to the address of a run'({ page }) {
    const { server } = await startWithProvider()
    await signIn(page, `${server.url}/runs/etl/a+b`, 'ada')
    await waitVisible(heading(page, 'etl/a+b'))
  },

  async 'signs out, and asks for credentials the next time'({ page }) {
    const { server } = await startWithProvider({ isPublicClient: true })
    await signIn(page, server.url, 'mary')
    await waitVisible(rows(page, 'order 19 of team a'))
    expect((await sessionCookies(page)).length === 3, 'a large token is split')
    await button(page, 'Account').click()
    await button(page, 'Sign out').click()
    await waitVisible(heading(page, 'You have signed out'))
    expect(!(await rows(page, 'order').count()) && !(await sessionCookies(page)).length, 'nothing is left')
    const refused = await page.evaluate(async () => {
      const { status, headers } = await fetch('loki/api/v1/labels')
      return `${status} ${headers.get('www-authenticate')}`
    })
    expect(refused === '401 Bearer realm="skald"', `the API opens no password dialog: ${refused}`)
    await checkAccessibility(page)
    await screenshot(page, 'sso-signed-out')
    await button(page, 'Sign in').click()
    await submitLogin(page, 'mary')
    await waitVisible(rows(page, 'order 19 of team a'))
  },

  async 'renews an expired session without losing the view'({ page }) {
    const { server, expire } = await startWithProvider()
    await signIn(page, server.url, 'ada')
    await waitVisible(rows(page, 'order 19'))
    const [cookie] = await sessionCookies(page)
    await pageLink(page, 'Status').click()
    const url = page.url()
    const returned = page.waitForResponse(/auth\/callback/)
    const reloaded = page.waitForEvent('load')
    // The Status tab polls.
    await page.context().addCookies([{ ...cookie, value: expire(cookie.value) }])
    await Promise.all([returned, reloaded])
    await waitVisible(heading(page, 'Ingestion'))
    expect(page.url() === url && url.includes('tab=status'), `the view is kept: ${page.url()}`)
  },

  async 'a link to another tenant shows no logs of the own one'({ page }) {
    const { server } = await startWithProvider()
    await signIn(page, server.url, 'ada')
    await waitVisible(rows(page, 'order 19'))
    expect(page.url().includes('tenant=prod'), `the URL names the sole tenant: ${page.url()}`)
    await page.goto(`${server.url}/?tenant=staging`)
    await waitVisible(heading(page, 'You have no access to this tenant'))
    await checkAccessibility(page)
  },

  async 'offers the tenants of the account'({ page }) {
    const { server } = await startWithProvider()
    await page.addInitScript(() => (localStorage.tenant ??= 'of-another-user'))
    await signIn(page, server.url, 'olga')
    await waitVisible(rows(page, 'order 19 of team b'))
    expect(!(await page.getByRole('region', { name: 'Label policy' }).count()), 'no policy applies')
    await button(page, 'Account: prod').click()
    await waitVisible(button(page, '_audit'))
    await checkAccessibility(page)
    await screenshot(page, 'sso-tenants')
    await button(page, 'staging').click()
    await waitVisible(rows(page, 'rehearsal 2'))
    await pageLink(page, 'Status').click()
    await waitVisible(heading(page, 'Cluster members'))
    await page.setViewportSize({ width: 375, height: 700 })
    await button(page, 'Account: staging').click()
    await screenshot(page, 'sso-phone')
  },

  async 'explains a refusal by the provider, and an account without grants'({ page }) {
    const { server } = await startWithProvider()
    await open(page, server.url + DEEP_LINK)
    await page.getByRole('link', { name: 'Cancel' }).click()
    await waitVisible(page.getByText('access_denied: End-User aborted interaction'))
    await checkAccessibility(page)
    await screenshot(page, 'sso-failed')
    await page.getByRole('link', { name: 'Try again' }).click()
    await submitLogin(page, 'nina')
    await button(page, 'Continue').click()
    await waitVisible(heading(page, 'You have no access to logs'))
    expect(page.url() === server.url + DEEP_LINK, `the link is kept: ${page.url()}`)
    await checkAccessibility(page)
    await screenshot(page, 'sso-no-access')
    await button(page, 'Sign out').click()
    await waitVisible(heading(page, 'You have signed out'))
  },

  async 'refuses a wrong state or nonce, and never returns to another site'({ page }) {
    const { server, issuer } = await startWithProvider()
    await signIn(page, `${server.url}/auth/login?next=https://evil.example/`, 'ada')
    await waitVisible(rows(page, 'order 19'))
    expect(page.url() === `${server.url}/?tenant=prod`, `the browser stays on this site: ${page.url()}`)

    await page.goto('about:blank')
    for (const [parameter, message] of [
      ['state', 'was not started in this browser'],
      ['nonce', 'nonce or audience of another sign-in'],
      ['code_challenge', 'invalid_grant'],
    ]) {
      await page.context().clearCookies({ name: 'skald_session' })
      const login = await page.request.get(`${server.url}/auth/login`, { maxRedirects: 0 })
      const url = new URL(login.headers().location)
      expect(url.origin === issuer, 'the login redirects to the provider')
      url.searchParams.set(parameter, `${url.searchParams.get(parameter).slice(0, 35)}tampered`)
      await page.goto(url.href)
      await waitVisible(page.getByText(message))
      expect(!(await sessionCookies(page)).length, `a wrong ${parameter} starts no session`)
    }
  },

  async 'lets no other origin use the session'({ page }) {
    // The server allows all origins, and another port is the same site, so the browser sends the cookie.
    const { server } = await startWithProvider()
    await signIn(page, server.url, 'olga')
    await waitVisible(rows(page, 'order 19'))
    const { port } = await listen((_, response) => response.end())
    await page.goto(`http://127.0.0.1:${port}/`)
    for (const [path, status] of Object.entries({ '/flush': 401, '/auth/logout': 403 })) {
      const url = server.url + path
      const response = page.waitForResponse(url)
      await page.evaluate(
        (url) => void fetch(url, { method: 'POST', mode: 'no-cors', credentials: 'include' }).catch(() => {}),
        url,
      )
      expect((await response).status() === status, `POST ${path} gets ${status}`)
    }
    expect((await page.goto(`${server.url}/flush`)).status() === 403, 'a link cannot flush')

    await page.context().clearCookies()
    await signIn(page, server.url, 'ada')
    await waitVisible(rows(page, 'order 19'))
    const canTail = () =>
      page.evaluate(
        (url) =>
          new Promise((resolve) =>
            Object.assign(new WebSocket(url), { onopen: () => resolve(true), onerror: () => resolve(false) }),
          ),
        `${server.url.replace('http', 'ws')}/loki/api/v1/tail?query={app="team-a-shop"}`,
      )
    expect(await canTail(), 'the UI can tail')
    await page.goto(`http://127.0.0.1:${port}/`)
    expect(!(await canTail()), 'another origin cannot tail')
  },

  async 'signs in across replicas behind a path prefix, and stops a redirect loop'({ page }) {
    let dropsSession = false
    const publicUrl = await startProxy((path, headers) => {
      if (dropsSession && headers.cookie) headers.cookie = headers.cookie.replace('skald_session', 'dropped')
      return path.startsWith('/auth/login') ? replica.url : server.url
    })
    const { server, config } = await startWithProvider({ publicUrl })
    const replica = await Server.start('replica', config)
    await signIn(page, publicUrl + DEEP_LINK, 'ada')
    await waitVisible(rows(page, 'order 19'))
    expect(page.url() === publicUrl + withTenant(DEEP_LINK), `the link is kept: ${page.url()}`)
    expect((await sessionCookies(page))[0].path === '/logs', 'other applications do not get the cookie')
    await page.goto('about:blank')
    dropsSession = true
    await page.goto(publicUrl + DEEP_LINK, { waitUntil: 'commit' })
    await waitVisible(page.getByText('the session was lost each time'))
  },

  async 'accepts access tokens, and passwords while the provider is down'({ browser }) {
    const hash = spawnSync(binary, ['auth', 'hash'], { input: 'secret-words', encoding: 'utf8' }).stdout.trim()
    const users = `users:\n  - {name: root, ${hash}, tenants: [staging], permissions: [read]}`
    const { server, accessToken, stopProvider } = await startWithProvider({ users })
    const namespaces = async (audience) => {
      const headers = { Authorization: `Bearer ${await accessToken(audience)}` }
      const response = await fetch(`${server.url}/loki/api/v1/label/namespace/values`, { headers })
      return response.ok ? String((await response.json()).data) : response.status
    }
    expect((await namespaces('skald-api')) === 'team-a', 'the token has the access of its group')
    expect((await namespaces('other-api')) === 401, 'a token for another service is refused')

    stopProvider()
    const context = await browser.newContext({ httpCredentials: { username: 'root', password: 'secret-words' } })
    const page = await context.newPage()
    // The development server does not authenticate the start page.
    if (process.env.SOURCES) await page.goto(`${server.url}/explore?login=password`)
    await page.goto(`${server.url}/?login=password`)
    await waitVisible(rows(page, 'rehearsal 2'))
    await button(page, 'Account: root').click()
    expect(!(await button(page, 'Sign out').count()), 'a password has no session to end')
    await context.close()
  },
}
