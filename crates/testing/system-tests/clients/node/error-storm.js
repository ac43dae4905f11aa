// Logs the same error many times with pino-loki, and with winston-loki in both encodings. Arguments: base URL, line count.
import pino from 'pino'
import { pinoLoki } from 'pino-loki'
import winston from 'winston'
import LokiTransport from 'winston-loki'

const [host, count] = process.argv.slice(2)
const stream = pinoLoki({ host, labels: { storm: 'pino' } })
const transports = ['json', 'protobuf'].map(
  (encoding) => new LokiTransport({ host, labels: { storm: `winston-${encoding}` }, json: encoding === 'json', interval: 1 })
)

for (const logger of [pino(stream), winston.createLogger({ transports })]) {
  for (let number = 0; number < Number(count); number++) {
    logger.error('connection refused')
  }
}

stream.end()
await new Promise((resolve) => stream.on('close', resolve))
await Promise.all(transports.map((transport) => transport.flush()))
process.exit(0)
