SELECT aggressor, count(*) AS victims, round(sum(time_lost_s_per_day) / 60) AS minutes_lost_per_day
FROM findings
WHERE state = 'active' AND cause = 'neighbour'
GROUP BY aggressor
ORDER BY minutes_lost_per_day DESC
