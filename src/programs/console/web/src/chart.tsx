// Line charts over time.

import { useEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import { count, duration, time } from "./format";
import { useMountedEffect } from "./hooks";
import type { LagPoint } from "./schema";

/** These colours have enough contrast on light and on dark backgrounds. */
export const PALETTE = [
  "#3b82f6",
  "#0d9488",
  "#d97706",
  "#a855f7",
  "#ec4899",
  "#65a30d",
  "#0891b2",
  "#78716c",
];

const HEIGHT_PX = 180;
const MIN_SPAN_S = 60;

interface ChartProps<Point> {
  label: string;
  points: Point[];
  series: Record<string, (point: Point) => number | null>;
  format: (value: number | null) => string;
}

function options<Point>(element: HTMLElement, { series, format }: ChartProps<Point>): uPlot.Options {
  const axis = {
    stroke: () => getComputedStyle(element).color,
    grid: { stroke: "#8883", width: 1 },
    ticks: { show: false },
    font: "12px system-ui, sans-serif",
  };
  const line = (label: string, position: number): uPlot.Series => ({
    label,
    stroke: PALETTE[position],
    fill: `${PALETTE[position]}14`,
    width: 1.75,
    points: { show: false },
    // Without a cursor, the legend shows the latest values.
    value: (chart, value, column, row) => format(row == null ? (chart.data[column]?.at(-1) ?? null) : value),
  });
  const clock = (seconds: number, step: number) => time(seconds * 1000).slice(11, step < 60 ? 19 : 16);
  return {
    width: element.clientWidth,
    height: HEIGHT_PX,
    cursor: { y: false, drag: { x: false, y: false } },
    scales: {
      // For a single point, uPlot proposes a maximum far in the future.
      x: {
        range: ({ data: [times] }, min, max) => {
          const end = times?.length === 1 ? min : max;
          return [Math.min(min, end - MIN_SPAN_S), end];
        },
      },
      y: { range: (_, __, max) => [0, (max || 1) * 1.1] },
    },
    axes: [
      {
        ...axis,
        size: 26,
        space: 80,
        values: (_, ticks, __, ___, step) => ticks.map((tick) => clock(tick, step)),
      },
      { ...axis, size: 58, values: (_, ticks) => ticks.map(format) },
    ],
    series: [
      { label: "Time", value: (_, seconds) => (seconds == null ? "now" : clock(seconds, 1)) },
      ...Object.keys(series).map(line),
    ],
  };
}

export function Chart<Point extends { unix_ms: number }>(props: ChartProps<Point>) {
  const { label, points, series, format } = props;
  const container = useRef<HTMLDivElement>(null);
  const chart = useRef<uPlot>(null);
  useMountedEffect(() => {
    const element = container.current!;
    const created = (chart.current = new uPlot(options(element, props), [[]], element));
    const resize = new ResizeObserver(() =>
      created.setSize({ width: element.clientWidth, height: HEIGHT_PX }),
    );
    const theme = new MutationObserver(() => created.redraw(false, true));
    resize.observe(element);
    theme.observe(document.documentElement, { attributes: true });
    return () => {
      resize.disconnect();
      theme.disconnect();
      created.destroy();
    };
  }, []);
  useEffect(() => {
    const columns = Object.values(series).map((value) => points.map(value));
    chart.current?.setData([points.map((point) => point.unix_ms / 1000), ...columns]);
  }, [points]);
  const summaries = Object.entries(series).map(([name, value]) => {
    const values = points.map(value);
    return `${name}: now ${format(values.at(-1) ?? null)}, at most ${format(Math.max(0, ...values.map(Number)))}`;
  });
  return <div ref={container} class="chart" role="img" aria-label={`${label}. ${summaries.join(". ")}.`} />;
}

export function LagCharts({ name, points }: { name: string; points: LagPoint[] }) {
  if (points.length === 0) return <p class="empty">The lag has not been measured yet.</p>;
  return (
    <div class="columns">
      <Chart
        label={`Lag of ${name}`}
        points={points}
        series={{ Lag: (point) => point.lag_ms }}
        format={duration}
      />
      <Chart
        label={`Unprocessed changes of ${name}`}
        points={points}
        series={{ "Unprocessed changes": (point) => point.changes }}
        format={count}
      />
    </div>
  );
}
