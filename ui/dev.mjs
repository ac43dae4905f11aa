// Serves the page from its sources, and passes the API on to a server of Skald: `node dev.mjs [PORT] [SERVER]`.
import { createServer, request } from 'node:http'
import { pipeline } from 'node:stream'
import { files } from './build.mjs'

const port = Number(process.argv[2] ?? 3200)
const server = new URL(process.argv[3] ?? 'http://127.0.0.1:3100')
const types = { html: 'text/html', js: 'text/javascript', css: 'text/css', svg: 'image/svg+xml' }
const policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'"

let built
/** Builds the page at most once a second, as a browser asks for several files. */
const current = () => {
  if (!built) {
    built = files()
    built.catch(() => {}).then(() => setTimeout(() => (built = undefined), 1000))
  }
  return built
}

const pass = (incoming) => {
  const { method, url, headers } = incoming
  return request({ host: server.hostname, port: server.port, method, path: url, headers })
}

createServer(async (incoming, answer) => {
  const path = incoming.url.split('?')[0]
  const name = path === '/' ? 'index.html' : path.match(/^\/ui\/(.+)$/)?.[1]
  if (name) {
    try {
      const found = (await current()).find(([file]) => file === name)
      answer.writeHead(found ? 200 : 404, {
        'content-type': types[name.split('.').at(-1)] ?? 'text/plain',
        'content-security-policy': policy,
      })
      answer.end(found?.[1])
    } catch (error) {
      answer.writeHead(500).end(String(error))
    }
    return
  }
  const passed = pass(incoming)
  passed.on('response', (response) => {
    answer.writeHead(response.statusCode, response.headers)
    // An answer that breaks off does so here, too.
    pipeline(response, answer, () => {})
  })
  passed.on('error', (error) => answer.writeHead(502).end(String(error)))
  answer.on('close', () => passed.destroy())
  incoming.pipe(passed)
})
  .on('upgrade', (incoming, socket, head) => {
    const passed = pass(incoming)
    passed.on('upgrade', (response, remote, rest) => {
      const headers = Object.entries(response.headers).map(([name, value]) => `${name}: ${value}\r\n`)
      socket.write(`HTTP/1.1 101 Switching Protocols\r\n${headers.join('')}\r\n`)
      socket.write(rest)
      remote.write(head)
      remote.pipe(socket).pipe(remote)
      for (const end of [socket, remote])
        end.on('error', () => {
          socket.destroy()
          remote.destroy()
        })
    })
    passed.on('response', (response) => socket.end(`HTTP/1.1 ${response.statusCode} Refused\r\n\r\n`))
    passed.on('error', () => socket.destroy())
    passed.end()
  })
  .listen(port, '127.0.0.1', () => console.log(`http://127.0.0.1:${port}/`))
