/** Describes the parts of `@opentelemetry/api` that we use, so that we don't have to import it. */

/** The attributes of a span or a measurement. */
export type Attributes = Record<string, string>;

export interface Span {
  spanContext(): object;
  setAttributes(attributes: Attributes): unknown;
  setStatus(status: { code: number }): unknown;
  /** Missing before version 1.9 of the API. */
  addLink?(link: { context: object }): unknown;
  end(): void;
}

export interface Meter {
  createHistogram(name: string, options: object): {
    record(value: number, attributes: Attributes): void;
  };
}

interface Tracer {
  startSpan(name: string, options?: object, parent?: object): Span;
}

/**
 * The module `@opentelemetry/api`, or its default export. Don't add `ROOT_CONTEXT` to this
 * interface, because users may pass the default export, which lacks that constant.
 */
export interface OpenTelemetry {
  /** Reads and sets the active context. */
  readonly context: {
    active(): object;
    with(context: object, run: () => void): unknown;
  };
  /** Creates spans, and finds them in contexts. */
  readonly trace: {
    getTracerProvider(): { getTracer(name: string): Tracer };
    getSpan(context: object): unknown;
    setSpan(context: object, span: object): object;
    deleteSpan(context: object): object;
  };
  /** Creates metrics. */
  readonly metrics: { getMeterProvider(): { getMeter(name: string): Meter } };
}
